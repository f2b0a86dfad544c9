// The dialogs about backups whose fields differ from their requests, or whose results must be read.

import { Failure, call } from "./api.js";
import { element, prose, secret } from "./notice.js";

const paragraphs = (lines) => lines.map((line) => element("p", ...prose(line)));

/** A new job or repository has its settings beside its name. */
function withName(name, settings) {
  return name === undefined ? settings : { name, settings };
}

function selectionOfJob(only, except) {
  const all = only.length === 1 && only[0].toLowerCase() === "all";
  if (only.length === 0) throw new Failure("The job has no VMs", "name some, or type all");
  if (!all && except.length > 0) throw new Failure("Exceptions work only with all VMs", "empty one of the two fields");
  return { all, names: all ? except : only };
}

export async function saveJob({ request, body: { name, only, except = [], ...settings } }) {
  if (only) settings.vms = selectionOfJob(only, except);
  await call(request, withName(name, settings));
}

function recoverySheet({ repository, location, key }) {
  // `pollux repo add --key` reads this.
  const sheet = `Repository:   ${repository}\nLocation:     ${location}\nRecovery key: ${key}\n`;
  const download = element("a", "Save as a file");
  download.download = `pollux-${repository}-recovery-key.txt`;
  download.href = URL.createObjectURL(new Blob([sheet]));
  return element(
    "div",
    element("p", "Without this recovery key, nobody can read the backups once the cluster is lost:"),
    element("p", ...secret(key), " ", download),
    element("p", "Keep it outside the cluster, then use Confirm key."),
  );
}

function hostResults({ hosts, warnings }) {
  return [...hosts.filter(({ error }) => error).map(({ node, error }) => `${node}: ${error}`), ...warnings];
}

export async function saveRepository({ request, body: { name, access_key, secret_key, ...settings } }, onProgress) {
  if (Boolean(access_key) !== Boolean(secret_key))
    throw new Failure("An S3 access key has an ID and a secret", "fill in both, or neither");
  if (access_key) settings.credentials = `AWS_ACCESS_KEY_ID=${access_key}\nAWS_SECRET_ACCESS_KEY=${secret_key}\n`;
  onProgress("Opening the repository from every host…");
  const checked = await call(request, withName(name, settings));

  const results = paragraphs(hostResults(checked));
  const { location } = checked.repository;
  if (checked.recovery_key) results.unshift(recoverySheet({ repository: name, location, key: checked.recovery_key }));
  if (results.length > 0) return element("div", ...results);
}

export async function showRecoveryKey({ request }) {
  return recoverySheet(await call(request));
}

export async function checkRepository({ request }, onProgress) {
  onProgress("Opening the repository from every host…");
  const checked = await call(request);
  const opened = checked.hosts.filter(({ error }) => !error).length;
  return element(
    "div",
    ...paragraphs([`${opened} of ${checked.hosts.length} hosts can open it.`, ...hostResults(checked)]),
  );
}

export async function restore({ request, body }, onProgress, signal) {
  onProgress("Reading the backup…");
  const { vm, warnings } = await call(request, body);

  const link = element("a", `Open ${vm.name}`);
  link.href = `/vms/${vm.name}`;
  if (warnings.length > 0) return element("div", ...paragraphs(warnings), link);
  if (!signal.aborted) location.assign(link.href);
}
