"""What the modules share. They describe one object as a site file, and let `pollux apply` compare and change it."""

import json

from ansible.module_utils.basic import AnsibleModule

from .cli import Pollux, PolluxError

COMMON_OPTIONS = {
    "name": {"type": "str", "required": True},
    "cluster": {"type": "list", "elements": "str"},
    "key": {"type": "str", "no_log": True},
    "executable": {"type": "str", "default": "pollux"},
}


def run_module(options, work, **constraints):
    """Calls work(module, pollux), which returns the task's result."""
    module = AnsibleModule({**COMMON_OPTIONS, **options}, supports_check_mode=True, **constraints)
    pollux = Pollux(module.params["executable"], module.params["cluster"], module.params["key"])
    try:
        result = work(module, pollux)
    except PolluxError as error:
        module.fail_json(msg=str(error), rc=error.exit_code)
    module.exit_json(**result)


def toml(value):
    if isinstance(value, dict):
        given = ((key.replace("_", "-"), item) for key, item in value.items() if item is not None)
        return "{" + ", ".join(f"{toml(key)} = {toml(item)}" for key, item in given) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(toml, value)) + "]"
    return json.dumps(value, ensure_ascii=False)


def apply(module, pollux, kind, settings):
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


def delete(module, pollux, kind, *flags):
    name = module.params["name"]
    exists = pollux.find(kind, name) is not None
    if exists and not module.check_mode:
        pollux.run(kind, "delete", "--yes", *flags, "--", name)
    return {"changed": exists}
