// The actions that take a file: it is sent, imported, and only then used.

import { Failure, call, pause, upload } from "./api.js";
import { isInstaller } from "./form.js";

const LOOK_MS = 300;
const LOOK_AGAIN_MS = 2_000;
const LOOKS_MAX = 5;
const DRIVES = 2;
/** The page of a new VM starts it once the screen is there: an installer may wait only seconds for a key. */
export const TO_START = "pollux-start";

/** Asks how far an import is. A question without an answer says nothing about the import. */
async function look({ id }) {
  for (let left = LOOKS_MAX; ; left--) {
    try {
      return await call(`GET /v1/transfers/${id}`);
    } catch ({ message }) {
      if (left === 1) throw new Failure(`${message}; the import may go on`, "see `pollux volume list`", "unknown");
    }
    await pause(LOOK_AGAIN_MS);
  }
}

async function follow(transfer, tell) {
  while (transfer.phase !== "ended") {
    tell(`Importing: ${transfer.phase}. That goes on if you close this.`, transfer.read_bytes / transfer.total_bytes);
    await pause(LOOK_MS);
    transfer = await look(transfer);
  }
  if (transfer.error) throw new Failure(transfer.error.message, transfer.error.todo, transfer.error.kind);
}

/** The volumes that were made of files, for another attempt after a refusal. */
const imported = new WeakMap();

export async function newVm({ request, body: { vm, volume, disk_bytes }, files: [image, drivers] }, tell, signal) {
  const files = [image, drivers].filter(Boolean);
  if (!image && !volume) throw new Failure("The VM needs an image", "choose a file");
  if (files.length + Boolean(volume) > (files.every(isInstaller) ? DRIVES : 1)) {
    throw new Failure(`A new VM takes ${DRIVES} discs, or one disk image`, "choose less; discs can be inserted later");
  }
  if (vm.nics && !vm.nics[0].bridge) throw new Failure("A VLAN needs a network", "choose one, or empty the VLAN");
  vm = { ...vm, start: false, screen: true };
  // The upload takes long, so the daemon validates the VM first.
  await call("POST /v1/vm-plans", { vm, new_disk: true });
  const discs = [];
  for (const disc of [image, volume, drivers].filter(Boolean))
    discs.push(disc === volume ? disc : await upload(disc, tell, signal));
  if (files.every(isInstaller)) {
    await follow(await call(request, { vm, discs, disk_bytes }), tell);
  } else {
    await follow(await call("POST /v1/transfers", { vm, image: { path: discs[0], size_bytes: disk_bytes } }), tell);
  }
  if (signal.aborted) return call(`POST /v1/vms/${vm.name}/start`);
  sessionStorage.setItem(TO_START, vm.name);
  location.assign(`/vms/${vm.name}`);
}

/** As `pollux_api::disc_name`. */
function discName(file, volumes) {
  const words =
    file.name
      .toLowerCase()
      .replace(/\.iso$/, "")
      .match(/[a-z0-9]+/g) ?? [];
  const stem = (/^[a-z]/.test(words[0] ?? "") ? words : ["disc", ...words]).join("-").slice(0, 35).replace(/-$/, "");
  for (let number = 1; ; number++) {
    const name = number === 1 ? stem : `${stem}-${number}`;
    if (!volumes.some((volume) => volume.name === name)) return name;
  }
}

export async function insert({ request, body: { volume }, files: [file] }, tell, signal) {
  if (!file === !volume) throw new Failure("A drive takes one disc", "choose either a file or a volume");
  if (file && !imported.has(file)) {
    const [vm, volumes] = await Promise.all([
      call(request.replace(/^POST (.*)\/insert$/, "GET $1")),
      call("GET /v1/volumes"),
    ]);
    const disk = volumes.find(({ name }) => name === vm.disks[0]?.volume);
    if (!disk)
      throw new Failure(
        `VM ${vm.name} has no disk beside which the disc could be kept`,
        "use the command, with `--pool`",
      );
    const pools = disk.replicas
      .filter((replica) => replica.in_sync)
      .map((replica) => replica.place)
      .slice(0, 3);
    const image = { path: await upload(file, tell, signal), format: "iso", pools };
    const name = discName(file, volumes);
    await follow(await call(`POST /v1/volumes/${name}/import`, image), tell);
    imported.set(file, name);
  }
  try {
    await call(request, { volume: volume ?? imported.get(file) });
  } catch (failure) {
    if (file) failure.message += `. The image stays in volume ${imported.get(file)}`;
    throw failure;
  }
}
