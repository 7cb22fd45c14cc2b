// Fill a variable's field with a random secret. Hexadecimal digits need no quoting in a URL or a shell.
"use strict";

document.addEventListener("click", (event) => {
  const input = event.target.closest("[data-generate]")?.parentElement.querySelector("input");
  if (!input) return;
  const bytes = crypto.getRandomValues(new Uint8Array(32));
  input.value = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
});
