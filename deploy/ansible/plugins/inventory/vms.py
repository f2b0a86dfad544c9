DOCUMENTATION = r"""
name: vms
short_description: The VMs of a Pollux cluster
description:
  - Reads a file whose name ends with C(pollux.yml) or C(pollux.yaml).
  - Each VM is in the groups C(pollux), C(tag_TAG) and C(node_NODE), and in C(running) or C(stopped).
  - Its C(ansible_host) is the first address that its guest agent reports, and its variable C(pollux_vm) is the output of
    C(pollux vm show --output json).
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
"""

EXAMPLES = r"""
plugin: pollux.cluster.vms
cluster: [n1, n2]
tags: [prod]
keyed_groups:
  - key: pollux_vm.protection
    prefix: protected_by
"""

import re

from ansible.errors import AnsibleParserError
from ansible.plugins.inventory import BaseInventoryPlugin, Constructable
from ansible.utils.unsafe_proxy import wrap_var

from ..module_utils.cli import Pollux, PolluxError


class InventoryModule(BaseInventoryPlugin, Constructable):
    NAME = "pollux.cluster.vms"

    def verify_file(self, path):
        return super().verify_file(path) and path.endswith(("pollux.yml", "pollux.yaml"))

    def parse(self, inventory, loader, path, cache=True):
        super().parse(inventory, loader, path)
        self._read_config_data(path)
        pollux = Pollux(*map(self.get_option, ["executable", "cluster", "key"]))
        try:
            vms = pollux.run("vm", "list", *(f"--tag={tag}" for tag in self.get_option("tags")))
        except PolluxError as error:
            raise AnsibleParserError(str(error)) from error
        for vm in vms:
            self.add_vm(vm)

    def add_vm(self, vm):
        name, strict = vm["name"], self.get_option("strict")
        power = "stopped" if vm["phase"] == "stopped" else "running"
        for group in ["pollux", power, f"node_{vm['node'] or vm['home']}", *(f"tag_{tag}" for tag in vm["tags"])]:
            self.inventory.add_host(name, self.inventory.add_group(re.sub(r"\W", "_", group)))
        # Other users write the notes, and guests report the addresses: neither may be evaluated as a template.
        variables = {"pollux_vm": wrap_var(vm)}
        if vm.get("addresses"):
            variables["ansible_host"] = wrap_var(vm["addresses"][0].split("/")[0])
        for variable, value in variables.items():
            self.inventory.set_variable(name, variable, value)
        self._set_composite_vars(self.get_option("compose"), variables, name, strict)
        self._add_host_to_composed_groups(self.get_option("groups"), variables, name, strict)
        self._add_host_to_keyed_groups(self.get_option("keyed_groups"), variables, name, strict)
