"""The name of a stack is predictable."""

import pytest

from orch_compose.loader import LoadOptions, SourceFile, load_model


@pytest.mark.parametrize(
    ("file", "header", "name"),
    [
        ("shop.yml", "", "shop"),
        ("stacks/Shop.prod.yaml", "", "shop-prod"),
        ("stack.yml", "", "myapp"),
        ("docker-compose.prod.yml", "", "myapp"),
        ("<stdin>", "", "myapp"),
        ("/dev/fd/63", "", "myapp"),
        ("blog.yml", "name: Shop", "shop"),
        ("blog.yml", "name: _My Shop.2", "myshop2"),
    ],
)
def test_default_names(file: str, header: str, name: str) -> None:
    """`name:` is normalized as in Compose and wins over the file name; generic files take the directory's name."""
    source = SourceFile(file, header + "\nservices: {web: {image: x}}")
    assert load_model([source], LoadOptions("/nonexistent/My App", {})).name == name
