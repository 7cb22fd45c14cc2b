// Send a dump as the body of a request, and show the progress of its upload and its load.
"use strict";

{
  const form = document.getElementById("upload");
  const fields = form.querySelector("fieldset");
  const bar = form.querySelector("progress");
  const status = document.getElementById("upload-status");
  const undo = document.getElementById("upload-undo");

  /** Return the values of the complete Server-Sent Events in `text`. That of an error has a `message`. */
  const eventsIn = (text) => [...text.matchAll(/^data: (.*)\n/gm)].map((match) => JSON.parse(match[1]));

  function showProgress(events) {
    const event = events.findLast(({ text }) => text);
    if (!event) return;
    bar.removeAttribute("value");
    status.textContent = event.text;
    if (undo && event.undo_url) {
      undo.href = event.undo_url;
      undo.hidden = false;
    }
  }

  function showResult(request) {
    const isJson = request.getResponseHeader("Content-Type") === "application/json";
    const last = isJson ? JSON.parse(request.responseText) : eventsIn(request.responseText).at(-1);
    bar.hidden = true;
    if (last?.is_done) return;
    fields.disabled = false;
    status.textContent = "";
    if (undo && last?.code === "invalid") undo.hidden = true; // A dump that was refused has changed nothing.
    const lost = "The connection was lost. If the whole file was sent, its load may continue. Check the data before you retry.";
    dashboard.showError(last?.message ? `${last.message} ${last.hint ?? ""}` : lost, form);
  }

  form.addEventListener("submit", (event) => {
    event.preventDefault();
    const values = new FormData(form);
    // The server checks this too, but a browser reads its answer only after it has sent the whole file.
    const { name } = form.dataset;
    if (values.get("confirm").trim() !== name) return dashboard.showError(`Type ${name} to confirm.`, form);
    const file = values.get("file");
    values.delete("file");
    // Unlike `fetch`, this reports the progress of an upload.
    const request = new XMLHttpRequest();
    request.upload.onprogress = ({ loaded, total }) => (bar.value = loaded / total);
    request.onprogress = () => showProgress(eventsIn(request.responseText));
    request.onloadend = () => {
      showProgress(eventsIn(request.responseText));
      showResult(request);
    };
    request.open("POST", `${form.action}?${new URLSearchParams(values)}`);
    request.send(file);
    form.querySelector(".form-error").replaceChildren();
    fields.disabled = true;
    bar.value = 0;
    bar.hidden = false;
    status.textContent = "Uploading. If you close the page now, nothing changes.";
  });
}
