// Exchanges a key for a cookie. The key is kept nowhere.

import { Failure, call } from "./api.js";
import { showFailure } from "./notice.js";

const form = document.getElementById("sign-in");
const again = () => location.replace(location.pathname);

if ("again" in form.dataset) again();

form.addEventListener("submit", async (event) => {
  event.preventDefault();
  try {
    // People paste a key with the line around it.
    const [key] = form.key.value.match(/plx_[0-9a-f]+/i) ?? [];
    if (!key) throw new Failure("That is no key: one begins with plx_");
    await call("POST /v1/session", {}, { authorization: `Bearer ${key}` });
    again();
  } catch (failure) {
    showFailure(form.querySelector(".failure"), failure);
  }
});
