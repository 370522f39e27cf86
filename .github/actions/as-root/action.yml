name: As root
description: Runs a script of .ci as root, which the tests need for network namespaces and cgroups.
inputs:
  command:
    description: The script with its arguments.
    required: true
runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
    - shell: bash
      env:
        COMMAND: ${{ inputs.command }}
      run: |
        git config --global --add safe.directory "$PWD"
        sudo env "PATH=$PATH" "HOME=$HOME" bash -c "$COMMAND"
