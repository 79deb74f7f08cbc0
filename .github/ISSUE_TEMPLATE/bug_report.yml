name: Bug report
description: Something in orch does not work as you expected.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Please remove passwords, join tokens and keys from everything that you paste.
        To report a vulnerability, follow SECURITY.md instead of using this form.
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: Give the commands that you ran, their output, and the smallest stack file that shows the problem.
    validations:
      required: true
  - type: textarea
    id: version
    attributes:
      label: Output of `orch version`
      render: text
    validations:
      required: true
  - type: textarea
    id: hosts
    attributes:
      label: Your hosts
      description: How many managers and workers are there, on which distribution? Do they also run Docker or a firewall?
  - type: textarea
    id: logs
    attributes:
      label: Status and logs
      description: Paste the output of `orch status`, and the relevant part of `journalctl -u orchd` on the affected node.
      render: text
