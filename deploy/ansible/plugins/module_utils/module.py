"""What the modules share. They describe one object as a site file, and let `pollux apply` compare and change it."""

from __future__ import annotations

import json
from typing import Any, Callable

from ansible.module_utils.basic import AnsibleModule
from ansible.module_utils.common.validation import check_type_bool, check_type_int, check_type_str

from .cli import Pollux, PolluxError

COMMON_OPTIONS = {
    "name": {"type": "str", "required": True},
    "cluster": {"type": "list", "elements": "str"},
    "key": {"type": "str", "no_log": True},
    "executable": {"type": "str", "default": "pollux"},
}
# Older versions of Ansible turn the value of every template into text, also inside a dictionary.
KEYS_BY_TYPE = {
    check_type_int: "vlan mtu vcpus max-vcpus sata-disks iops cpu-weight count".split(),
    check_type_bool: "screen secure-boot tpm windows hotplug rng vmgenid autostart start no-cloud-init".split(),
    check_type_str: "bridge trunk".split(),
}


def run_module(
    options: dict[str, Any], work: Callable[[AnsibleModule, Pollux], dict[str, Any]], **constraints: Any
) -> None:
    """Calls work(module, pollux), which returns the task's result."""
    module = AnsibleModule({**COMMON_OPTIONS, **options}, supports_check_mode=True, **constraints)
    pollux = Pollux(module.params["executable"], module.params["cluster"], module.params["key"])
    try:
        result = work(module, pollux)
    except PolluxError as error:
        module.fail_json(msg=str(error), rc=error.exit_code)
    module.exit_json(**result)


def with_type(key: str, value: Any) -> Any:
    """Converts a value to the type that its key has in a site file."""
    if key == "guard" and isinstance(value, bool):
        # YAML reads a bare on or off as a boolean.
        return "on" if value else "off"
    for convert, keys in KEYS_BY_TYPE.items():
        if key in keys:
            try:
                return convert(value)
            except TypeError as error:
                raise PolluxError(f"invalid {key}: {error}") from error
    return value


def toml(value: Any) -> str:
    if isinstance(value, dict):
        given = ((key.replace("_", "-"), item) for key, item in value.items() if item is not None)
        return "{" + ", ".join(f"{toml(key)} = {toml(with_type(key, item))}" for key, item in given) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(toml, value)) + "]"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def apply(module: AnsibleModule, pollux: Pollux, kind: str, settings: dict[str, Any]) -> dict[str, Any]:
    """Creates the object, or changes the settings that are not None."""
    name = module.params["name"]
    dry_run = ["--dry-run"] if module.check_mode else []
    steps = pollux.run("apply", "--merge", "--file", "-", *dry_run, text=f"{kind}.{toml(name)} = {toml(settings)}\n")
    changes = [change for step in steps for change in step["changes"]]
    diff = {
        side: {change["setting"]: json.loads(change.get(end) or "null") for change in changes}
        for side, end in [("before", "from"), ("after", "to")]
    }
    if any(step["action"] == "create" for step in steps):
        diff["after"] = {key: value for key, value in settings.items() if value is not None and key != "user_data"}
    restart_required = any(step["restart_required"] for step in steps)
    return {"changed": bool(steps), "diff": diff, "restart_required": restart_required, kind: pollux.find(kind, name)}


def delete(module: AnsibleModule, pollux: Pollux, kind: str, *flags: str) -> dict[str, Any]:
    name = module.params["name"]
    exists = pollux.find(kind, name) is not None
    if exists and not module.check_mode:
        pollux.run(kind, "delete", "--yes", *flags, "--", name)
    return {"changed": exists}
