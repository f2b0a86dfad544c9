DOCUMENTATION = r"""
name: vms
short_description: The VMs of a Pollux cluster
description:
  - Reads a file whose name ends with C(pollux.yml) or C(pollux.yaml).
  - Each VM is in the groups C(pollux), C(tag_TAG) and C(node_NODE), and in C(running) or C(stopped).
  - Its C(ansible_host) is the first address that its guest agent reports, and its variable C(pollux_vm) is the output of
    C(pollux vm show --output json).
  - A VM that is named like C(localhost), a node or one of these groups is listed as C(vm_NAME).
  - A group has C(_) for each punctuation mark in its tag. If two tags would then share a group, a tag with other marks
    than C(-) gets their ASCII codes instead, as in C(tag_human_2e_res) for C(human.res).
author: The Pollux project
extends_documentation_fragment: [pollux.cluster.connection, constructed]
options:
  plugin:
    description: The name of this plugin.
    required: true
    choices: [pollux.cluster.vms]
  tags:
    description: Only VMs with all of these tags.
    type: list
    elements: str
    default: []
  prefix:
    description: Text before the name of each VM. It keeps VMs from being taken for the hosts of your other inventories.
    type: str
    default: ""
"""

EXAMPLES = r"""
plugin: pollux.cluster.vms
cluster: [n1, n2]
tags: [prod]
keyed_groups:
  - key: pollux_vm.protection
    prefix: protected_by
"""

import ipaddress
import re
from collections import Counter
from typing import Any, Optional

from ansible.errors import AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin, Constructable
from ansible.utils.unsafe_proxy import wrap_var

from ..module_utils.cli import Pollux, PolluxError

# The users who name VMs must not be able to attract the plays for other machines.
RESERVED_NAMES = {"localhost", "localhost4", "localhost6", "ip6-localhost", "ip6-loopback"}
RESERVED_NAMES |= {"all", "ungrouped", "pollux", "running", "stopped"}


def plain_group(name: str) -> str:
    return re.sub(r"\W", "_", name)


def tag_groups(tags: set[str]) -> dict[str, str]:
    """Returns the group of each tag. No two tags share one."""
    groups = {tag: plain_group(f"tag_{tag}") for tag in tags}
    escaped = {tag: "tag_" + re.sub(r"[^a-z0-9]", lambda sign: f"_{ord(sign[0]):x}_", tag) for tag in tags}
    while True:
        uses = Counter(groups.values())
        shared = [tag for tag in tags if uses[groups[tag]] > 1 and groups[tag] != escaped[tag]]
        if not shared:
            return groups
        # The usual spelling keeps the group, if the others can make way.
        for tag in [tag for tag in shared if re.search(r"[^a-z0-9-]", tag)] or shared:
            groups[tag] = escaped[tag]


def remote_address(vm: dict[str, Any]) -> Optional[str]:
    """Returns the first address of the guest that does not lead back to this machine."""
    for reported in vm.get("addresses") or []:
        try:
            address = ipaddress.ip_interface(reported).ip
        except ValueError:
            continue
        address = getattr(address, "ipv4_mapped", None) or address
        if not (address.is_loopback or address.is_unspecified):
            return str(address)
    return None


class InventoryModule(BaseInventoryPlugin, Constructable):
    NAME = "pollux.cluster.vms"

    def verify_file(self, path: str) -> bool:
        return bool(super().verify_file(path)) and path.endswith(("pollux.yml", "pollux.yaml"))

    def parse(self, inventory: Any, loader: Any, path: str, cache: bool = True) -> None:
        super().parse(inventory, loader, path)
        self._read_config_data(path)
        pollux = Pollux(*map(self.get_option, ["executable", "cluster", "key"]))
        try:
            vms = pollux.run("vm", "list", *(f"--tag={tag}" for tag in self.get_option("tags")))
            reserved = RESERVED_NAMES | {node["name"] for node in pollux.run("node", "list")}
        except PolluxError as error:
            raise AnsibleParserError(str(error)) from error

        groups = tag_groups({tag for vm in vms for tag in vm["tags"]})
        for tag, group in groups.items():
            if group != plain_group(f"tag_{tag}"):
                self.display.warning(f"the tag {tag} resembles another, so its VMs are in the group {group}")
        for vm in vms:
            name = self.get_option("prefix") + vm["name"]
            if name in reserved:
                # No VM can have an underscore in its name.
                name = f"vm_{name}"
                self.display.warning(f"VM {vm['name']} is listed as {name}, because its name has another meaning")
            self.add_vm(name, vm, [groups[tag] for tag in vm["tags"]])

    def add_vm(self, name: str, vm: dict[str, Any], groups: list[str]) -> None:
        power = "stopped" if vm["phase"] == "stopped" else "running"
        for group in ["pollux", power, plain_group(f"node_{vm['node'] or vm['home']}"), *groups]:
            self.inventory.add_host(name, self.inventory.add_group(group))
        # Other users write the notes, and guests report the addresses: neither may be evaluated as a template.
        variables = {"pollux_vm": wrap_var(vm)}
        address = remote_address(vm)
        if address:
            variables["ansible_host"] = wrap_var(address)
        for variable, value in variables.items():
            self.inventory.set_variable(name, variable, value)
        strict = self.get_option("strict")
        self._set_composite_vars(self.get_option("compose"), variables, name, strict)
        self._add_host_to_composed_groups(self.get_option("groups"), variables, name, strict)
        self._add_host_to_keyed_groups(self.get_option("keyed_groups"), variables, name, strict)
