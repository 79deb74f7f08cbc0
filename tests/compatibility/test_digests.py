"""What a release recorded stays as it is, so that no test of compatibility can be made to pass by editing its input."""

from hashlib import sha256

from compatibility.fixtures import DIRECTORY


def test_fixtures_match_their_digests() -> None:
    """No recorded file is changed, deleted, or added without a line in SHA256SUMS."""
    listed = {name: digest for digest, name in map(str.split, (DIRECTORY / "SHA256SUMS").read_text().splitlines())}
    found = {
        str(path.relative_to(DIRECTORY)): sha256(path.read_bytes()).hexdigest()
        for path in DIRECTORY.glob("*/**/*")
        # Files named "migrated" hold the result of the schema steps, which changes with each new step.
        if path.is_file() and path.parent.name != "__pycache__" and not path.name.startswith("migrated")
    }
    assert found == listed
