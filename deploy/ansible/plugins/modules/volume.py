#!/usr/bin/python

from __future__ import annotations

DOCUMENTATION = r"""
module: volume
short_description: Create, grow or delete a volume
description: The option C(volumes) of M(pollux.cluster.vm) attaches it.
author: The Pollux project
extends_documentation_fragment: pollux.cluster.connection
options:
  name:
    description: Name of the volume.
    type: "str"
    required: true
  state:
    description: Whether it exists.
    type: "str"
    choices: ["present", "absent"]
    default: "present"
  size:
    description: Its size, such as C(100G). It can only grow. Required with C(state=present).
    type: "str"
  pools:
    description: The pools in which it is created, as C(NODE:POOL) or a shared pool's name. By default the cluster chooses.
    type: "list"
    elements: "str"
"""

EXAMPLES = r"""
- name: A data disk
  pollux.cluster.volume:
    name: db-data
    size: 100G
"""

RETURN = r"""
volume:
  description: The output of C(pollux volume show --output json); null if it does not exist.
  returned: unless the state is absent
  type: dict
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.cli import Pollux
from ..module_utils.module import apply, delete, run_module

OPTIONS = {
    "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
    "size": {"type": "str"},
    "pools": {"type": "list", "elements": "str"},
}


def work(module: AnsibleModule, pollux: Pollux) -> dict[str, Any]:
    if module.params["state"] == "absent":
        return delete(module, pollux, "volume")
    return apply(module, pollux, "volume", {key: module.params[key] for key in ["size", "pools"]})


if __name__ == "__main__":
    run_module(OPTIONS, work, required_if=[("state", "present", ["size"])])
