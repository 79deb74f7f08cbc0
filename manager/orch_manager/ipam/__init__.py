"""IP address management: decides which subnets and addresses are free. The allocator and admission both use it."""
