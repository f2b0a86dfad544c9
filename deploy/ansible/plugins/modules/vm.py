#!/usr/bin/python

from __future__ import annotations

DOCUMENTATION = r"""
module: vm
short_description: Create, change, start, stop or delete a VM
description: Settings that a task omits stay as they are. A running VM is never restarted.
author: The Pollux project
extends_documentation_fragment: pollux.cluster.connection
options:
  name:
    description: Name of the VM.
    type: "str"
    required: true
  state:
    description: C(present) starts a new VM, and leaves the power of an existing one alone.
    type: "str"
    choices: ["present", "running", "stopped", "absent"]
    default: "present"
  force:
    description: To stop or delete the VM, cut its power instead of shutting the guest down.
    type: "bool"
    default: false
  delete_volumes:
    description: With C(state=absent), delete all its volumes too.
    type: "bool"
    default: false
  image:
    description: The image that a new VM is created from.
    type: "str"
  memory:
    description: Memory, such as C(4G).
    type: "str"
  vcpus:
    description: Number of vCPUs.
    type: "int"
  disk_size:
    description: Size of the first disk, such as C(20G). It can only grow.
    type: "str"
  volumes:
    description: Its volumes, besides the disks from its image.
    type: "list"
    elements: "str"
  nics:
    description:
      - NICs, each with C(bridge), and optionally C(vlan), C(trunk), C(mac), C(mtu), C(model), C(guard), C(allow) and C(ips).
      - An existing NIC keeps the settings that are omitted. A C(vlan) of 0 removes its VLAN.
    type: "list"
    elements: "dict"
  firmware:
    description: The firmware.
    type: "str"
    choices: ["bios", "uefi"]
  protect:
    description: What happens when its host dies.
    type: "str"
    choices: ["none", "restart", "lockstep"]
  tags:
    description: All its tags.
    type: "list"
    elements: "str"
  notes:
    description: Free text.
    type: "str"
  node:
    description: The host of a new VM.
    type: "str"
  pools:
    description: The pools in which it is created, as C(NODE:POOL) or a shared pool's name. By default the cluster chooses.
    type: "list"
    elements: "str"
  ssh_keys:
    description: Public keys for cloud-init in a new VM.
    type: "list"
    elements: "str"
  user_data:
    description: User data for cloud-init in a new VM.
    type: "str"
  ip:
    description: Static addresses for cloud-init in a new VM, one per NIC, such as C(192.0.2.20/24,gw=192.0.2.1).
    type: "list"
    elements: "str"
  settings:
    description: Other keys of a VM file, such as C(tpm), C(place) and C(limits).
    type: "dict"
    default: {}
"""

EXAMPLES = r"""
- name: A web server
  pollux.cluster.vm:
    name: web
    image: debian-13
    memory: 2G
    nics: [{bridge: br0, vlan: 20}]
    protect: restart
    tags: [shop]
    state: running
"""

RETURN = r"""
vm:
  description: The output of C(pollux vm show --output json); null if the VM does not exist.
  returned: unless the state is absent
  type: dict
restart_required:
  description: Whether a change takes effect only at the next start.
  returned: unless the state is absent
  type: bool
"""

from typing import Any

from ansible.module_utils.basic import AnsibleModule

from ..module_utils.cli import CONFLICT, Pollux, PolluxError
from ..module_utils.module import apply, delete, run_module

OPTIONS = {
    "state": {"type": "str", "choices": ["present", "running", "stopped", "absent"], "default": "present"},
    "force": {"type": "bool", "default": False},
    "delete_volumes": {"type": "bool", "default": False},
    "image": {"type": "str"},
    "memory": {"type": "str"},
    "vcpus": {"type": "int"},
    "disk_size": {"type": "str"},
    "volumes": {"type": "list", "elements": "str"},
    "nics": {"type": "list", "elements": "dict"},
    "firmware": {"type": "str", "choices": ["bios", "uefi"]},
    "protect": {"type": "str", "choices": ["none", "restart", "lockstep"]},
    "tags": {"type": "list", "elements": "str"},
    "notes": {"type": "str"},
    "node": {"type": "str"},
    "pools": {"type": "list", "elements": "str"},
    "ssh_keys": {"type": "list", "elements": "str", "no_log": False},
    "user_data": {"type": "str", "no_log": True},
    "ip": {"type": "list", "elements": "str"},
    "settings": {"type": "dict", "default": {}},
}
SAME_IN_FILE = "memory vcpus disk_size volumes firmware protect tags notes node pools ssh_keys user_data ip".split()


def refuse_snapshots(pollux: Pollux, vm: dict[str, Any]) -> None:
    """A snapshot keeps its volume from being deleted, so the VM must not be stopped for that."""
    volumes = {disk["volume"] for disk in vm["disks"]}
    for snapshot in pollux.run("snapshot", "list"):
        if any(member["of"] in volumes for member in snapshot["volumes"]):
            raise PolluxError(f"VM {vm['name']} has the snapshot {snapshot['name']}; delete that first", CONFLICT)


def work(module: AnsibleModule, pollux: Pollux) -> dict[str, Any]:
    given = module.params
    flags = ["--volumes"] if given["delete_volumes"] else []
    if given["state"] == "absent":
        # Deleting comes first, so that a user who may not delete the VM does not stop it either.
        try:
            return delete(module, pollux, "vm", *flags)
        except PolluxError as error:
            if error.exit_code != CONFLICT:
                raise
    vm = pollux.find("vm", given["name"])
    must_stop = given["state"] == "absent" or given["state"] == "stopped" and given["force"]
    stops = must_stop and vm is not None and vm["phase"] != "stopped"
    if stops and given["state"] == "absent" and given["delete_volumes"]:
        refuse_snapshots(pollux, vm)
    if stops and not module.check_mode:
        pollux.run("vm", "stop", *(["--force"] if given["force"] else []), "--", given["name"])
    if given["state"] == "absent":
        return delete(module, pollux, "vm", *flags)
    settings = {key: given[key] for key in SAME_IN_FILE}
    settings.update(
        {"from": given["image"], "nic": given["nics"], "start": {"running": True, "stopped": False}.get(given["state"])}
    )
    result = apply(module, pollux, "vm", {**settings, **given["settings"]})
    return {**result, "changed": result["changed"] or stops}


if __name__ == "__main__":
    run_module(OPTIONS, work)
