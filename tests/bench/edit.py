"""Measures the time from an edit of a source file until the new code answers, on orch, Swarm and Compose.

    python tests/bench/edit.py [--rounds 5]

The application of products.py has one replica and no health check, and is built from a Dockerfile whose last step
copies the edited file. The commands are `orch deploy`, `docker compose up -d --build`, and for Swarm
`docker compose build` and `docker stack deploy`. Each product builds on the node that runs the application.
"""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import dockerd, products
from bench.redeploy import FILE_BYTES, FILES, fill

DOCKERFILE = """\
FROM {image}
COPY library /library
RUN echo built >/stamp
COPY server.sh /
CMD ["sh", "/server.sh"]
"""


def edit(product: products.Product, version: int) -> None:
    """Changes the server's source. Only Swarm needs a new tag to notice that."""
    (product.project / "server.sh").write_text(products.SERVER.format(version=version))
    tag = {"image": f"web:{version}"} if isinstance(product, products.Swarm) else {}
    product.write({"build": ".", **tag})


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    with products.on_one_node() as running:
        results = {product.name: products.Series() for product in running}
        for product in running:
            fill(product.project / "library", FILES, FILE_BYTES)
            (product.project / "Dockerfile").write_text(DOCKERFILE.format(image=product.image))
            edit(product, 0)
            product.deploy()
        for version in range(1, options.rounds + 1):
            for product in running:
                with products.requesting(product) as traffic:
                    edit(product, version)
                    products.time_release(product, traffic, version, 1, results[product.name])
    products.report("Edit a file, build and deploy", results)


if __name__ == "__main__":
    main()
