#!/usr/bin/python

from __future__ import annotations

DOCUMENTATION = r"""
module: image
short_description: Add or delete an image
description: An image never changes once it exists. Give a new version a new name.
author: The Pollux project
extends_documentation_fragment: pollux.cluster.connection
options:
  name:
    description: Name of the image.
    type: "str"
    required: true
  state:
    description: Whether it exists.
    type: "str"
    choices: ["present", "absent"]
    default: "present"
  file:
    description: A disk image or an ISO on the machine that runs the task, or an C(ssh://) URL.
    type: "str"
  pools:
    description: The pools in which it is created, as C(NODE:POOL) or a shared pool's name. By default the cluster chooses.
    type: "list"
    elements: "str"
  notes:
    description: Free text.
    type: "str"
"""

EXAMPLES = r"""
- name: Debian's cloud image
  pollux.cluster.image:
    name: debian-13
    file: debian-13-genericcloud-amd64.qcow2
"""

RETURN = r"""
image:
  description: The output of C(pollux image show --output json); null if it does not exist.
  returned: unless the state is absent
  type: dict
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.cli import Pollux
from ..module_utils.module import apply, delete, run_module

OPTIONS = {
    "state": {"type": "str", "choices": ["present", "absent"], "default": "present"},
    "file": {"type": "str"},
    "pools": {"type": "list", "elements": "str"},
    "notes": {"type": "str"},
}


def work(module: AnsibleModule, pollux: Pollux) -> dict[str, Any]:
    if module.params["state"] == "absent":
        return delete(module, pollux, "image")
    return apply(module, pollux, "image", {key: module.params[key] for key in ["file", "pools", "notes"]})


if __name__ == "__main__":
    run_module(OPTIONS, work, required_if=[("state", "present", ["file"])])
