"""Loads Compose files into a ``StackSpec``, or reports their problems by file and line.

``loader`` runs these steps:

1. ``syntax`` parses the YAML and interpolates variables.
2. ``check`` validates keys and value types against the table in ``attributes``.
3. ``sources``, ``extends`` and ``merge`` combine the files.
4. ``project`` and ``service`` build the specs. For example, ``service.ports`` parses ``ports:``.

Referenced files (env files, secrets, configs) are read through a caller-supplied function. Loading does no other I/O.
"""
