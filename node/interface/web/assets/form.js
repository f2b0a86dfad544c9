// A dialog's form as a request and as a command. `src/action_dialog.rs` writes the attributes that are read here.

const EMPTY_LIST_FLAGS = { " --tag ": " --all-vms", " --net ": " --all-networks" };

/** Quotes a word for the shell. */
function quoted(word) {
  return /^[\w./:,=@+-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}

function merge(into, from) {
  for (const [name, value] of Object.entries(from)) {
    if (value instanceof Object && name in into) merge(into[name], value);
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

/** The part of one field: its words, and its piece of the body. */
function part(field) {
  const { flag, typedMib, unitsPerMib, preset, words } = field.dataset;
  const with_ = (text, value) => [text, field.name ? nest(field.name, value) : {}];
  if (preset !== undefined) {
    const chosen = field.selectedOptions[0].dataset;
    return [chosen.flag, JSON.parse(chosen.body)];
  }
  // Emptying a list or a text is a change, too.
  if (words !== undefined && (field.value || field.defaultValue)) {
    const all = field.value.split(/\s+|,(?!vlan=|\d+\b)/).filter(Boolean);
    return with_(all.map((word) => flag + quoted(word)).join("") || (EMPTY_LIST_FLAGS[flag] ?? ""), all);
  }
  if (field.type === "textarea")
    return field.value === field.defaultValue ? ["", {}] : with_(flag + quoted(field.value), field.value);
  if (flag === undefined || field.value === "" || (field.type === "checkbox" && !field.checked)) return ["", {}];
  if (field.type === "checkbox") return with_(flag, true);
  if (field.type === "file") {
    const [file] = field.files;
    return [
      (isInstaller(file) ? flag : flag.replace("--iso", "--screen --no-cloud-init --image")) + quoted(file.name),
      {},
    ];
  }
  if (typedMib) {
    // Sizes are whole numbers of MiB.
    const mib = Math.round(field.valueAsNumber * typedMib);
    return with_(flag + (mib % 1024 ? `${mib}M` : `${mib / 1024}G`), mib * unitsPerMib);
  }
  return with_(flag + quoted(field.value), field.type === "number" ? field.valueAsNumber : field.value);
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
  return { request: form.dataset.request, command, body, files };
}
