// Closing a dialog that shows a secret discards the secret, and brings back the dialog's form.
"use strict";

document.addEventListener("close", ({ target }) => target.querySelector("[data-secret]") && location.reload(), true);
