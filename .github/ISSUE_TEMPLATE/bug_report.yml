name: Bug report
description: Report something that does not work as documented
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        Do not report a vulnerability here. Follow SECURITY.md instead.

        **Never attach a recovery kit, a private key or a token.**
  - type: textarea
    id: problem
    attributes:
      label: What happened, and what did you expect?
      description: Include the complete error message. If data was lost or a backup cannot be restored, say so first.
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can we reproduce it?
      description: List the commands that you ran, or include a short program.
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `quiesce --version`, and the commit if you built Quiesce from source.
    validations:
      required: true
  - type: textarea
    id: deployment
    attributes:
      label: Deployment
      description: The operating system, the installation method, the number of nodes, and where backups are stored.
  - type: textarea
    id: diagnostics
    attributes:
      label: Diagnostics
      description: The output of `quiesce status` and `quiesce doctor`, and the relevant lines of the daemons' logs.
      render: text
