// Exchanges a key for a cookie. The key is not stored.

import { Failure, call } from "./api.js";
import { showFailure } from "./notice.js";

const form = document.getElementById("sign-in");
const reload = () => location.replace(location.pathname.startsWith("/sso/") ? "/" : location.pathname);

if ("again" in form.dataset) reload();

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  try {
    // People paste a key with the line around it.
    const [key] = form.key.value.match(/plx_[0-9a-f]+/i) ?? [];
    if (!key) throw new Failure("Invalid key: a key begins with plx_");
    await call("POST /v1/session", {}, { authorization: `Bearer ${key}` });
    reload();
  } catch (failure) {
    showFailure(form.querySelector(".failure"), failure);
  }
});
