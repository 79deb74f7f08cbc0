"""The client side of an image build: sends the request and the build context, and shows progress.

Most builds are cached, so start-up time matters. The code path of a plain build avoids modules that are slow to import
(typing, dataclasses, argparse, grpc). `tests/unit/cli/test_start.py` enforces this.
"""
