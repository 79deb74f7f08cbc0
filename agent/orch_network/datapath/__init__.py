"""How packets travel: routers, overlays, load balancing and task namespaces."""
