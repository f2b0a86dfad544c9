// The selected VMs, and the actions on them. Only rows that are shown count, so a filter narrows the selection.

import { Failure, call } from "./api.js";
import { fillPath } from "./form.js";

const FAILURES_SHOWN = 5;
const boxes = () => [...document.querySelectorAll("[data-selects]")];

export function selectedVms() {
  return boxes()
    .filter((box) => box.checked)
    .map((box) => box.value);
}

/** Follows a click on a checkbox, or a refresh of the table. */
export function syncSelection({ target }) {
  const all = document.getElementById("select-all");
  if (!all) return;
  if (target === all) for (const box of boxes()) box.checked = all.checked;
  const count = selectedVms().length;
  all.checked = count === boxes().length;
  all.indeterminate = count > 0 && !all.checked;
  document.getElementById("selected").textContent = `${count} selected`;
}

export async function bulk({ request, body }) {
  report(await call(request, body), body);
}

/** The names of all volumes of a VM, which its deletion has to list. */
async function volumesOf(name) {
  const { disks, discs, firmware, tpm } = await call(`GET /v1/vms/${name}`);
  return [...disks, ...discs].map(({ volume }) => volume).concat([firmware, tpm].filter(Boolean));
}

/** Sends a request for each VM in turn. Closing the dialog leaves out the rest. */
export async function forEachVm({ request, body }, onProgress, signal) {
  const { vms, ...shared } = body;
  const results = [];
  for (const [done, vm] of vms.entries()) {
    if (signal.aborted) throw new Failure(`the dialog was closed after ${done} of ${vms.length} VMs`);
    onProgress(`${vm}: ${done + 1} of ${vms.length}`, done / vms.length);
    try {
      const query = request.startsWith("DELETE") ? `?volumes=${await volumesOf(vm)}` : "";
      await call(fillPath(request, () => vm) + query, { ...shared, vm });
    } catch (error) {
      results.push({ name: vm, error });
    }
  }
  report(results, body);
}

function report(results, body) {
  const failed = results.filter(({ error }) => error);
  if (failed.length === 0) return;
  const reasons = failed.slice(0, FAILURES_SHOWN).map(({ name, error }) => `${name}: ${error.message}`);
  const others = failed.length < body.vms.length ? ", and was accepted for the others" : "";
  throw new Failure(
    `It failed for ${failed.length} of ${body.vms.length} VMs${others}. ${reasons.join(". ")}`,
    failed[0].error.todo && `for ${failed[0].name}, ${failed[0].error.todo}`,
    // Another attempt would repeat it for the others.
    failed.length < body.vms.length ? "unknown" : failed[0].error.kind,
  );
}
