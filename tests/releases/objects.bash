# shellcheck shell=bash
# The objects that clusters have since levels 7 and 8. Sourced by tests/releases/make, whose variables and functions it uses.
# shellcheck disable=SC2154

# Restarts a daemon, and waits until it can make changes.
restart() {
    "$POLLUX" lab stop --name "$lab" "$1" >&2
    "$POLLUX" lab start --name "$lab" "$1" >&2
    until_true on "$1" "$POLLUX" node undrain "$1"
}

settings_and_links() {
    local number
    pollux cluster set --rebuild-after 2h --balance auto >&2
    for number in 1 2 3; do
        pollux node set "n$number" --rack "rack$number" >&2
        # Another port of the same address, so that any lab of three nodes has this link.
        pollux node link add "n$number" "10.77.0.$number:7701" --for storage,migration >&2
    done
}

# The VM archive has two backups of the same content.
repository_with_backups() {
    mkdir "$dir/n1/vault"
    pollux repo add vault "$dir/n1/vault" > "$dir/n1/vault.txt"
    pollux repo confirm vault --key "$dir/n1/vault.txt" >&2
    head -c 64K /dev/urandom | image archive 2
    import archive --pool n1:fast --pool n2:fast
    pollux vm create archive --volume archive --memory 64M --no-start >&2
    pollux backup create archive >&2
    pollux backup create archive >&2
    pollux repo verify vault --read 100 >&2
    pollux repo prune vault >&2
}

# One of each kind of object, with names that end in the argument.
objects() {
    boot_sector "a clone of base-$1 runs" | image "base-$1" 1
    pollux image add "base-$1" "$stage/base-$1.img" --format raw --pool n1:fast --pool n2:fast --notes "Zoë's image" >&2
    pollux vm create "clone-$1" --from "base-$1" --no-cloud-init --pool n2:fast --pool n3:fast --memory 64M --no-start \
        --tag "shop,$1" --notes 'Ask "the shop" first' --iops 500 --disk-bandwidth 10M --net-bandwidth 5M --cpu-weight 50 \
        --max-vcpus 4 --max-memory 2G >&2
    pollux volume set "clone-$1" --serial "serial-$1" >&2

    pollux volume create "golden-$1" --size 1M --pool n1:fast >&2
    pollux vm create "golden-$1" --volume "golden-$1" --memory 96M --sata-disks 1 --nic br0,model=e1000e --no-start >&2
    pollux image add "template-$1" --vm "golden-$1" --yes >&2

    pollux volume create "mirrored-$1" --size 1M --pool n1:fast >&2
    pollux volume set "mirrored-$1" --replicas 2 --tags shop >&2
    until_true in_sync "mirrored-$1" 2

    pollux backup job create "job-$1" --vms all --except mail --at 'mon-fri 22:30' --zone Europe/Berlin --keep 7d,4w,12m >&2
    pollux backup job pause "job-$1" >&2
    printf 'site = "%s"\n[volume.declared-%s]\nsize = "1M"\n' "$1" "$1" > "$dir/n1/site-$1.toml"
    pollux apply -f "$dir/n1/site-$1.toml" >&2

    pollux notify add "chat-$1" --webhook http://127.0.0.1:9/hook >&2
    pollux notify add "mail-$1" --mail ops@example.org --smtp 127.0.0.1:9 >&2
    deleted_vm "gone-$1"
}

# The same for the objects of level 8. Hardware versions, backup inventories, hosts' secrets and usage histories need no command.
level_8_objects() {
    pollux quota set "$1" --vcpus 16 --memory 8G --storage 1G --iops 5000 --priority normal >&2
    pollux node set n3 --memory-budget 3G >&2
    pollux notify add "teams-$1" --webhook http://127.0.0.1:9/teams --format teams >&2
    pollux backup job set "job-$1" --protect-backups >&2
    pollux image add "uefi-$1" "$stage/base-$1.img" --format raw --firmware uefi --pool n1:fast >&2

    boot_sector "shared-$1 runs from NFS" | image "shared-$1" 1
    import "shared-$1" --pool nfs
    pollux volume create "sata-$1" --size 1M --pool n1:fast >&2
    pollux vm create "shared-$1" --volume "shared-$1" --volume "sata-$1" --bus virtio,sata --boot-order disk1,disk2 --memory 64M --no-start >&2
    pollux vm clone "shared-$1" "copy-$1" --pool n1:fast >&2
    pollux vm rename "copy-$1" "renamed-$1" >&2
}

crash_and_shutdown() {
    local host
    host=$(pollux vm show web -o json | value node)
    "$POLLUX" lab crash --name "$lab" "$host" >&2
    "$POLLUX" lab start --name "$lab" "$host" >&2
    until_true eval 'pollux events | grep crash'
    until_true ask RUN true

    pollux cluster shutdown --yes >&2
    pollux cluster start >&2
    in_lan "$PROBE" wait --tcp "$tcp" --timeout-s 120 >&2
}

# The export is mounted only in its server's namespace.
save_nfs_export() {
    local namespace server
    namespace=$(basename "$(netns_of n1)")
    server=$(ip netns pids "${namespace%n1}nfs" | head -n 1)
    cp --archive "/proc/$server/cwd/export" "$dir/n1/nfs-export"
}

# A node whose clock is a century ahead deletes the VM, so that it never expires from the recycle bin.
deleted_vm() {
    local faketime
    faketime=$(compgen -G '/usr/lib/*/faketime/libfaketime.so.1')
    boot_sector "$1 is back" | image "$1" 1
    import "$1" --pool n1:fast --pool n2:fast
    pollux vm create "$1" --volume "$1" --memory 64M --no-start >&2

    "$POLLUX" lab stop --name "$lab" n3 >&2
    LD_PRELOAD=$faketime FAKETIME=+100y FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1 "$POLLUX" lab start --name "$lab" n3 >&2
    until_true on n3 "$POLLUX" vm delete "$1" --volumes --yes
    restart n3
}

# Operations that the cluster runs for itself: a rebuild after a pool has failed, and balancing.
automatic_operations() {
    has_succeeded() { pollux op list | grep "$1" | grep --quiet succeeded; }
    mkdir "$dir/n2/failing"
    pollux pool add n2:failing "$dir/n2/failing" >&2
    pollux volume create rebuilt --size 1M --pool n1:fast --pool n2:failing >&2
    pollux cluster set --rebuild-after 10s >&2
    rm -r "$dir/n2/failing"
    until_true has_succeeded rebuilt
    pollux cluster set --rebuild-after 2h >&2
    until_true pollux pool remove n2:failing

    # Balancing first restores affinity rules.
    local node
    for node in n1 n2; do
        pollux vm place web --only-on "$node" >&2
        until_true pollux cluster balance --wait
    done
    pollux vm place web >&2
    has_succeeded balance
}

terraform_state() {
    local tofu
    tofu=$("$repository/deploy/tool" tofu)
    mkdir "$dir/n1/terraform"
    sed -e 's/"web"/"tf-web"/; s/"data"$/"tf-data"/; s/"base"$/"tf-base"/; s/running    = true/running    = false/' \
        "$repository/tests/fixtures/automation/main.tf" > "$dir/n1/terraform/main.tf"
    qemu-img create -q -f qcow2 "$dir/n1/terraform/base.qcow2" 8M
    printf 'provider_installation {\n  dev_overrides { "local/pollux/pollux" = "%s" }\n}\n' "$programs" > "$stage/tofurc"
    on n1 env TF_CLI_CONFIG_FILE="$stage/tofurc" CHECKPOINT_DISABLE=1 "$tofu" -chdir="$dir/n1/terraform" apply -auto-approve -no-color >&2
}

# A provider, the roles of two groups, and a user who has signed in.
single_sign_on() {
    local issuer=https://127.0.0.1:8443 node=https://127.0.0.1:7443 provider input
    provider=$("$repository/deploy/tool" oidc-provider)
    openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=provider -keyout "$stage/provider.key" \
        -out "$stage/provider.pem" -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE >&2
    echo 'p@ss word:1' > "$stage/secret"
    # The provider ends with its input.
    exec {input}> >(cd "$stage" && on n1 node "$repository/node/pollux/tests/daemon/oidc_provider.mjs" "$provider" "$issuer" "$node/sso/callback" >&2)

    until_true pollux sso set "$issuer" --client-id pollux --client-secret-file "$stage/secret" --ca-file "$stage/provider.pem"
    pollux sso grant shop-team --role operator --tag shop --net br0,vlan=20 >&2
    pollux sso grant staff --role viewer >&2
    pollux user certificate | cat - "$stage/provider.pem" > "$stage/trusted.pem"
    until_true on n1 curl --fail --location --noproxy '*' --cacert "$stage/trusted.pem" --cookie-jar "$stage/cookies" \
        --header 'test-user: zoe staff shop-team' "$node/sso/start"
    pollux user list | grep --quiet zoe@sso
    exec {input}>&-
}

# The VM restored still waits for its data when the daemons stop, because the pack that has it is damaged until then.
unfinished_restore() {
    local size
    read -r size damaged_pack < <(find "$dir/n1/vault/data" -type f -printf '%s %p\n' | sort --numeric-sort | tail -n 1)
    cp --preserve "$damaged_pack" "$stage/pack"
    # The disk's data is in the middle. The VM's definition stays readable.
    dd if=/dev/zero of="$damaged_pack" bs=1 count=16 seek=$((size / 2)) conv=notrunc status=none
    pollux backup restore archive --as restored --new-identity --no-wait >&2
}
repair_pack() { mv "$stage/pack" "$damaged_pack"; }
