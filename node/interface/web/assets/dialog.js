// The dialog of an action. It is a copy outside the part of the page that is refreshed, so it never changes while in use.

import { Failure, call, pause } from "./api.js";
import { checkRepository, restore, saveJob, saveRepository, showRecoveryKey } from "./backups.js";
import { fillPath, prepare, propose, read } from "./form.js";
import { addImage, fromImage, importVolume, insert, newVm } from "./images.js";
import { job } from "./jobs.js";
import { refresh } from "./live.js";
import { copyOnClick, element, stickyFailure, notice, prose, secret, showFailure } from "./notice.js";
import { reloadParts } from "./parts.js";
import { bulk, forEachVm, selectedVms } from "./selection.js";
import { focusScreen, screen } from "./stage.js";

const POLL_MS = 300;
const sendRequest = ({ request, body }) => call(request, body);
/** A flow that returns an element leaves the dialog open, to show it. */
const FLOWS = {
  addDisk,
  addImage,
  bulk,
  checkRepository,
  editNic,
  forEachVm,
  fromImage,
  importVolume,
  insert,
  job,
  newVm,
  restore,
  saveJob,
  saveRepository,
  showKey,
  showRecoveryKey,
  ctrlAltDel: () => screen().ctrlAltDel(),
  type: ({ body: { text = "", enter } }) => screen().type(enter ? `${text}\n` : text),
};

async function showKey(submission) {
  return element("p", "The key, which is not shown again: ", ...secret((await sendRequest(submission)).key));
}

async function addDisk({ request, body: { vm, ...volume } }, onProgress) {
  onProgress("Creating the volume…");
  let { name, health, trouble } = await call(request, volume);
  while (health === "making" && !trouble) {
    await pause(POLL_MS);
    ({ health, trouble } = await call(`GET /v1/volumes/${name}`));
  }
  await call(`POST /v1/volumes/${name}/attach`, { vm }).catch((failure) => {
    throw new Failure(`${failure.message}. Volume ${name} stays, unattached`, failure.todo, "unknown");
  });
}

/** The request lists all NICs, and the others may have changed since the dialog was opened. */
async function editNic({ request, body: edited }) {
  const { nics } = (await call(request.replace(/^POST (.*)\/set$/, "GET $1/definition"))).spec;
  if (!nics.some(({ mac }) => mac === edited.mac)) throw new Failure(`NIC ${edited.mac} has been removed meanwhile`);
  await call(request, { nics: nics.map((nic) => (nic.mac === edited.mac ? edited : nic)) });
}

/** Shows the dry run of a migration. */
async function forecast(form, container) {
  const { request, body, command } = read(form);
  container.replaceChildren("Checking…");
  let lines;
  try {
    const [{ obstacles, notes, forecast }] = (await call(request.replace(/migrate$/, "preflight"), body)).targets;
    lines = [...obstacles.map(({ what }) => `Not possible: ${what}`), ...notes.map(({ what }) => what)];
    if (forecast?.why_not) lines.unshift(`Not expected to converge: ${forecast.why_not}`);
    else if (forecast)
      lines.unshift(
        `Expect about ${Math.ceil(forecast.total_ms / 1000)} s, with a pause of ${forecast.blackout_ms} ms.`,
      );
    else if (!obstacles.length) lines.unshift("No blockers found.");
  } catch (failure) {
    lines = [`No dry run: ${failure.message}`];
  }
  const isCurrent = read(form).command === command && !form.querySelector("fieldset").disabled;
  if (isCurrent) container.replaceChildren(...lines.map((line) => element("p", ...prose(line))));
}

export function open(button) {
  const form = button.nextElementSibling.content.firstElementChild.cloneNode(true);
  const [fields, outlook, code, failure, submit] = [
    "fieldset",
    ".outlook",
    ".command code",
    ".failure",
    "button:not([type])",
  ].map((part) => form.querySelector(part));
  prepare(form);
  if (button.closest("#selection"))
    form.dataset.body = JSON.stringify({ ...JSON.parse(form.dataset.body), vms: selectedVms() });
  const [dialog, closed] = [element("dialog", form), new AbortController()];
  dialog.ariaLabel = form.querySelector("h2").textContent;

  const onProgress = (text, fraction) => {
    const bar = element("progress");
    if (fraction >= 0) bar.value = fraction;
    outlook.replaceChildren(element("p", text), bar);
  };
  // Lines break between words, and not after the dashes of a flag.
  const showCommand = () =>
    code.replaceChildren(
      ...read(form)
        .command.split(/( )/)
        .map((word) => (word.startsWith("--") ? element("span", word) : word)),
    );
  const prevent = (event) => event.preventDefault();

  // Automation tools may fire only "change".
  for (const kind of ["input", "change"])
    form.addEventListener(kind, ({ target }) => {
      propose(target);
      showCommand();
    });
  // The key that opened the dialog may still be down.
  form.addEventListener("keydown", (event) => event.repeat && event.key === "Enter" && prevent(event));
  const close = form.querySelector("[data-close]");
  close.onclick = () => dialog.close();
  copyOnClick(form.querySelector("[data-copy]"), code);
  dialog.addEventListener("close", () => {
    closed.abort();
    dialog.remove();
  });
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const submission = read(form);
    if ("onlyChanges" in form.dataset && Object.keys(submission.body).length === 0) return dialog.close();
    fields.disabled = submit.disabled = true;
    failure.replaceChildren();
    // Esc must not cancel a long upload; the button does.
    dialog.addEventListener("cancel", prevent);
    try {
      const result = await (FLOWS[form.dataset.flow] ?? sendRequest)(submission, onProgress, closed.signal);
      const { nextPage } = form.dataset;
      // Somebody who has closed the dialog of a long job is doing something else by now.
      if (nextPage && dialog.open) location.assign(fillPath(nextPage, (name) => submission.body[name]));
      if (result instanceof Element) {
        outlook.replaceChildren(result);
        // The command has run, and its Copy button would be taken for that of the result.
        for (const done of [form.querySelector(".command"), fields, submit]) done.remove();
      } else dialog.close();
      // The firmware waits two seconds for Esc.
      if (/\/(start|restart|screen)$/.test(submission.request)) focusScreen();
      const { vms } = submission.body;
      notice(vms ? `Accepted for ${vms.length} VMs` : `Accepted: \`${submission.command}\``);
    } catch (error) {
      if (dialog.open) showFailure(failure, error);
      else if (error !== closed.signal.reason) stickyFailure("Failed", error);
      // A request that may have happened is not offered again.
      fields.disabled = submit.disabled = error.kind === "unknown";
      outlook.replaceChildren();
      (submit.disabled ? close : submit).focus();
    }
    dialog.removeEventListener("cancel", prevent);
    refresh();
    reloadParts();
  });
  if (form.dataset.flow === "move") {
    form.addEventListener("change", () => forecast(form, outlook));
    forecast(form, outlook);
  }

  showCommand();
  document.body.append(dialog);
  dialog.showModal();
  (form.querySelector("select, textarea, input:not([type=checkbox], [type=hidden])") ?? submit).focus();
}
