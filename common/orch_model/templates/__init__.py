"""Go templates and the placeholders that services may use."""
