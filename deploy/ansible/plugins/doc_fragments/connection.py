class ModuleDocFragment:
    DOCUMENTATION = r"""
options:
  cluster:
    description: Addresses of some nodes. By default C(POLLUX_CLUSTER), or else the socket of the local daemon.
    type: list
    elements: str
  key:
    description: A key from C(pollux user add). By default C(POLLUX_KEY), or else C(~/.config/pollux/key).
    type: str
  executable:
    description: The C(pollux) program.
    type: str
    default: pollux
"""
