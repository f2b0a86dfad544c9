// The actions that take a file: it is uploaded, imported, and only then used.

import { Failure, call, pause, upload } from "./api.js";
import { isInstaller } from "./form.js";

const POLL_MS = 300;
const RETRY_MS = 2_000;
const ATTEMPTS_MAX = 5;
const DRIVES = 2;
/** The page of a new VM starts it once the screen is there: an installer may wait only seconds for a key. */
export const TO_START = "pollux-start";

/** Polls an import's progress. A failed poll does not mean that the import failed. */
async function poll({ id }) {
  for (let left = ATTEMPTS_MAX; ; left--) {
    try {
      return await call(`GET /v1/transfers/${id}`);
    } catch ({ message }) {
      if (left === 1)
        throw new Failure(`${message}; the import may still be running`, "see `pollux volume list`", "unknown");
    }
    await pause(RETRY_MS);
  }
}

async function follow(transfer, onProgress) {
  while (transfer.phase !== "ended") {
    onProgress(
      `Importing: ${transfer.phase}. It continues if you close this.`,
      transfer.read_bytes / transfer.total_bytes,
    );
    await pause(POLL_MS);
    transfer = await poll(transfer);
  }
  if (transfer.error) throw new Failure(transfer.error.message, transfer.error.todo, transfer.error.kind);
}

/** The volumes imported from files, for another attempt after a refusal. */
const imported = new WeakMap();

export async function newVm(
  { request, body: { vm, volume, disk_bytes, pool, second_pool }, files: [image, drivers] },
  onProgress,
  signal,
) {
  const files = [image, drivers].filter(Boolean);
  if (!image && !volume) throw new Failure("The VM needs an image", "choose a file");
  if (files.length + Boolean(volume) > (files.every(isInstaller) ? DRIVES : 1)) {
    throw new Failure(`A new VM takes ${DRIVES} ISOs, or one disk image`, "choose fewer; ISOs can be inserted later");
  }
  if (vm.nics && !vm.nics[0].bridge) throw new Failure("A VLAN needs a network", "choose one, or clear the VLAN");
  vm = { ...vm, start: false, screen: true };
  const pools = [pool, second_pool].filter(Boolean);
  // The upload takes long, so the daemon validates the VM first.
  await call("POST /v1/vm-plans", { vm, new_disk: true });
  const discs = [];
  for (const source of [image, volume, drivers].filter(Boolean))
    discs.push(source === volume ? source : await upload(source, onProgress, signal));
  if (files.every(isInstaller)) {
    await follow(await call(request, { vm, discs, disk_bytes, pools }), onProgress);
  } else {
    await follow(
      await call("POST /v1/transfers", { vm, image: { path: discs[0], size_bytes: disk_bytes, pools } }),
      onProgress,
    );
  }
  if (signal.aborted) return call(`POST /v1/vms/${vm.name}/start`);
  sessionStorage.setItem(TO_START, vm.name);
  location.assign(`/vms/${vm.name}`);
}

export async function fromImage({ body: { image, expects_cloud_init, pool, second_pool, ...request } }, onProgress) {
  if (request.vm.nics && !request.vm.nics[0].bridge)
    throw new Failure("A VLAN needs a network", "choose one, or clear the VLAN");
  onProgress("Creating the VM. The first one in a pool takes a copy of the image there.");
  await call(`POST /v1/images/${image}/vms`, {
    cloud_init: expects_cloud_init ? {} : undefined,
    ...request,
    vm: { ...request.vm, start: true },
    pools: [pool, second_pool].filter(Boolean),
  });
  location.assign(`/vms/${request.vm.name}`);
}

/** As `pollux_api::iso_volume_name`. */
function isoVolumeName(file, volumes) {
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

export async function insert({ request, body: { volume, image }, files: [file] }, onProgress, signal) {
  if ([file, volume, image].filter(Boolean).length !== 1)
    throw new Failure("A drive takes one ISO", "choose either a file, a volume or an image");
  if (image || (file && !imported.has(file))) {
    const [vm, volumes] = await Promise.all([
      call(request.replace(/^POST (.*)\/insert$/, "GET $1")),
      call("GET /v1/volumes"),
    ]);
    const disk = volumes.find(({ name }) => name === vm.disks[0]?.volume);
    if (!disk)
      throw new Failure(`VM ${vm.name} has no disk whose pools could store the ISO`, "use the command, with `--pool`");
    const pools = disk.replicas
      .filter((replica) => replica.in_sync)
      .map((replica) => replica.place)
      .slice(0, 3);
    const name = isoVolumeName(file ?? { name: image }, volumes);
    if (image) {
      volume = (await call(`POST /v1/images/${image}/volumes`, { name, pools })).name;
    } else {
      const source = { path: await upload(file, onProgress, signal), format: "iso", pools };
      await follow(await call(`POST /v1/volumes/${name}/import`, source), onProgress);
      imported.set(file, name);
    }
  }
  try {
    await call(request, { volume: volume ?? imported.get(file) });
  } catch (failure) {
    if (file || image) failure.message += `. The ISO stays in volume ${volume ?? imported.get(file)}`;
    throw failure;
  }
}
