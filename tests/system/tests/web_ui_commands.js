// Runs in a page of the web UI. Submits each dialog with each of its fields changed in turn, and returns the command
// that it showed together with the request that it sent. No request reaches the cluster unless it only reads.
(async () => {
  const OPTIONS_MAX = 3;
  const realFetch = window.fetch;
  let sent;
  window.fetch = async (path, { method = "GET", body, ...options } = {}) => {
    if (method === "GET" || /(preflight|-plans)$/.test(path)) return realFetch(path, { method, body, ...options });
    sent ??= { request: `${method} ${path}`, body: JSON.parse(body ?? "{}") };
    return new Response(JSON.stringify({ message: "recorded", kind: "conflict" }), { status: 409 });
  };
  const until = async (condition) => {
    while (!condition()) await new Promise((resolve) => setTimeout(resolve, 2));
  };

  /** The changes that a user could make to a field. */
  const changesOf = (field) => {
    const set = (property, value) => (target) => {
      target[property] = value;
    };
    if (field.type === "hidden" || field.type === "file" || field.pattern) return [];
    if (field.type === "checkbox") return [set("checked", true)];
    if (field.type === "select-one") return [...field.options].slice(1, OPTIONS_MAX).map(({ index }) => set("selectedIndex", index));
    const other = field.type === "number" ? Math.floor(field.valueAsNumber || 1) + 1 : field.placeholder || "other";
    return field.required || !field.value ? [set("value", other)] : [set("value", other), set("value", "")];
  };

  const fieldsOf = (form) => [...form.querySelectorAll("input, select, textarea")];
  const submit = async (button, index, change) => {
    button.click();
    const form = document.querySelector("dialog form");
    for (const field of fieldsOf(form)) {
      if (field.required && !field.value) field.value = field.pattern || field.placeholder || "other";
      if (field.type !== "file") continue;
      const chosen = new DataTransfer();
      chosen.items.add(new File(["x"], "sample.iso"));
      field.files = chosen.files;
    }
    change?.(fieldsOf(form)[index]);
    form.dispatchEvent(new Event("change"));
    const command = form.querySelector(".command code").textContent;

    sent = undefined;
    form.requestSubmit();
    const dialog = form.parentElement;
    const failure = form.querySelector(".failure");
    await until(() => !dialog.open || failure.textContent || !form.checkValidity());
    dialog.close();
    await until(() => !dialog.isConnected);
    const is_contradictory = Boolean(change && !sent && /choose either/.test(failure.textContent));
    return { command, flow: form.dataset.flow ?? "", is_contradictory, ...sent };
  };

  const results = [];
  for (const box of document.querySelectorAll("[data-selects]")) box.checked = true;
  for (const button of document.querySelectorAll(".action > button")) {
    // A copy, which no refresh of the page takes away.
    const action = button.parentElement.cloneNode(true);
    const holder = Object.assign(document.createElement("div"), { id: button.closest("#selection") ? "selection" : "" });
    holder.append(action);
    document.body.append(holder);

    const label = button.textContent;
    results.push({ label, ...(await submit(action.firstChild)) });
    for (const [index, field] of fieldsOf(action.lastChild.content).entries())
      for (const change of changesOf(field)) results.push({ label, ...(await submit(action.firstChild, index, change)) });
    holder.remove();
  }
  return results;
})()
