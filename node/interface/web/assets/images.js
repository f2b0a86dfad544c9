// The actions that take a file: it is uploaded, imported, and only then used.

import { Failure, call, upload } from "./api.js";
import { isInstaller } from "./form.js";
import { follow } from "./jobs.js";

const DRIVES = 2;
/** The page of a new VM starts it once the screen is there: an installer may wait only seconds for a key. */
export const TO_START = "pollux-start";

/** The volumes imported from files, for another attempt after a refusal. */
const imported = new WeakMap();

export async function newVm(
  { request, body: { vm, volume, disk_bytes, pools }, files: [image, drivers] },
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

export async function fromImage({ body: { image, expects_cloud_init, ...request } }, onProgress) {
  if (request.vm.nics && !request.vm.nics[0].bridge)
    throw new Failure("A VLAN needs a network", "choose one, or clear the VLAN");
  onProgress("Creating the VM. The first one in a pool takes a copy of the image there.");
  await call(`POST /v1/images/${image}/vms`, {
    cloud_init: expects_cloud_init ? {} : undefined,
    ...request,
    vm: { ...request.vm, start: true },
  });
  location.assign(`/vms/${request.vm.name}`);
}

/** The upload takes long, so a name that is taken is refused first. `kind` is `images` or `volumes`. */
async function checkUpload(file, kind, name) {
  if (!file) throw new Failure("No file is chosen", "choose one");
  if ((await call(`GET /v1/${kind}`)).some((other) => other.name === name))
    throw new Failure(`The name ${name} is taken`, "choose another");
}

async function importFile(file, volume, pools, onProgress, signal) {
  const path = await upload(file, onProgress, signal);
  const source = { path, pools: pools ?? [], format: isInstaller(file) ? "iso" : undefined };
  await follow(await call(`POST /v1/volumes/${volume}/import`, source), onProgress);
}

export async function importVolume({ request, body: { pools }, files: [file] }, onProgress, signal) {
  const volume = request.split("/").at(-2);
  await checkUpload(file, "volumes", volume);
  await importFile(file, volume, pools, onProgress, signal);
}

export async function addImage({ request, body: { pools, ...image }, files: [file] }, onProgress, signal) {
  await checkUpload(file, "images", image.name);
  const volume = isoVolumeName(image, await call("GET /v1/volumes"));
  await importFile(file, volume, pools, onProgress, signal);
  await call(request, { ...image, volume, iso: isInstaller(file) }).catch((failure) => {
    throw new Failure(`${failure.message}. The file stays in volume ${volume}`, failure.todo, failure.kind);
  });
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
      await importFile(file, name, pools, onProgress, signal);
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
