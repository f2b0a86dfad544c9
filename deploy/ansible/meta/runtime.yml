requires_ansible: ">=2.14"
action_groups:
  all: [image, snapshot, vm, volume]
