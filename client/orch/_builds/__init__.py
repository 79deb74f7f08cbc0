"""The client side of an image build: sends the request and the build context, and receives the progress."""
