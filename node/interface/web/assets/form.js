// A dialog's form as a request and as a command. `src/form_field.rs` writes the attributes that are read here.

/** The part of a field that adds nothing. */
const NOTHING = ["", {}];

/** Quotes a word for the shell. */
function quoted(word) {
  return /^[\w./:,=@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

function merge(into, from) {
  for (const [name, value] of Object.entries(from)) {
    if (name.endsWith("[]")) into[name.slice(0, -2)] = [...(into[name.slice(0, -2)] ?? []), value];
    else if (value instanceof Object && name in into) merge(into[name], value);
    else into[name] = value;
  }
}

/** `{a: [{b: value}]}` for "a.0.b". */
function nest(path, value) {
  return path.split(".").reduceRight((inner, name) => (name === "0" ? [inner] : { [name]: inner }), value);
}

export function isInstaller(file) {
  return /\.iso$/i.test(file.name);
}

function isUnchanged(field) {
  if (field.type === "select-one") return field.selectedIndex === 0;
  if (field.type === "checkbox") return !field.checked;
  return field.type !== "hidden" && field.value === field.defaultValue;
}

/** A field, or all of its group. */
function groupOf(field) {
  const { group } = field.dataset;
  return group ? [...field.form.querySelectorAll(`[data-group=${group}]`)] : [field];
}

/** The words and the value of a field that has had a value, and is now empty. */
function emptied(field) {
  const { flag, kind, ifEmptied } = field.dataset;
  if (ifEmptied === "") return [""];
  if (kind === "words") return [ifEmptied ?? "", []];
  return kind === "limit" ? [ifEmptied ?? `${flag}none`, 0] : [ifEmptied ?? `${flag}''`, ""];
}

/** The words and the value of a field that is not empty. */
function filled(field) {
  const { flag, kind, typedMib, unitsPerMib, scale, unit } = field.dataset;
  if (field.type === "checkbox") return field.checked ? [flag, true] : [""];
  if (field.type === "file") {
    const [file] = field.files;
    return [(isInstaller(file) ? flag : flag.replace("--iso", "--screen --no-cloud-init --image")) + quoted(file.name)];
  }
  if (typedMib) {
    // Sizes are whole numbers of MiB.
    const mib = Math.round(field.valueAsNumber * typedMib);
    return [flag + (mib % 1024 ? `${mib}M` : `${mib / 1024}G`), mib * unitsPerMib];
  }
  if (kind === "limit") return [flag + field.valueAsNumber + unit, Math.round(field.valueAsNumber * scale)];
  if (field.type === "number") return [flag + field.valueAsNumber, field.valueAsNumber];
  if (field.type === "textarea") return [flag + quoted(field.value), field.value];

  // Pasted text often has a space at its end.
  const text = field.value.trim();
  if (kind === "secret") return [flag, text];
  if (kind !== "words") return [flag + quoted(text), text];
  const words = text.split(/\s+|,(?!vlan=|\d+\b)/).filter(Boolean);
  return [words.map((word) => flag + quoted(word)).join(""), words];
}

/** The part of one field: its words, and its piece of the body. */
function part(field) {
  if ("onlyChanges" in field.form.dataset && groupOf(field).every(isUnchanged)) return NOTHING;
  if ("preset" in field.dataset) {
    const chosen = field.selectedOptions[0].dataset;
    return [chosen.flag, JSON.parse(chosen.body)];
  }
  if (field.dataset.flag === undefined) return NOTHING;
  if (field.type === "hidden") return [field.dataset.flag, {}];
  const isEmpty = field.value.trim() === "" || (field.dataset.kind === "limit" && field.valueAsNumber === 0);
  if (isEmpty && !field.defaultValue) return NOTHING;
  const [words, value] = isEmpty ? emptied(field) : filled(field);
  return [words, field.name && value !== undefined ? nest(field.name, value) : {}];
}

/** Replaces each `{name}` by what `value` returns for it. */
export function fillPath(template, value) {
  return template.replace(/\{(\w+)\}/g, (_, name) => encodeURIComponent(value(name)));
}

/** Gives a new dialog the values that only the browser knows. */
export function prepare(form) {
  for (const field of form.querySelectorAll("[data-kind=zone]"))
    field.value ||= Intl.DateTimeFormat().resolvedOptions().timeZone;
}

/** Handles a changed field: a preset may propose values for other fields, unless the user has edited them. */
export function propose(changed) {
  changed.dataset.typed = "";
  if (!("preset" in changed.dataset)) return;
  const proposals = [...changed.options].map((option) => JSON.parse(option.dataset.proposes));
  for (const name of proposals.flatMap(Object.keys)) {
    const field = changed.form.elements[name];
    if (!("typed" in field.dataset)) field.value = proposals[changed.selectedIndex][name] ?? field.defaultValue;
  }
}

/** The form's current request, command, body and files. */
export function read(form) {
  let command = form.dataset.command;
  const body = JSON.parse(form.dataset.body);
  for (const [words, piece] of [...form.querySelectorAll("input, select, textarea")].map(part)) {
    command += words;
    merge(body, piece);
  }
  if (body.vms) command = `for vm in ${body.vms.join(" ")}; do ${command}; done`;
  const files = [...form.querySelectorAll("[type=file]")].map((field) => field.files[0]);
  const take = (name) => {
    const value = body[name];
    delete body[name];
    return value;
  };
  // A request for several VMs is filled in for each.
  const request = body.vms ? form.dataset.request : fillPath(form.dataset.request, take);
  return { request, command, body, files };
}
