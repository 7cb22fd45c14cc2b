// The editor of variables. A value is submitted only if it was edited: until then, its field has no name.
"use strict";

{
  const MASK = "••••••••";
  const byId = (id) => document.getElementById(id);
  const form = byId("variables");
  // What each field contains while it is not edited. That is nothing while the values are hidden.
  const unedited = new Map([...document.querySelectorAll(".variable [data-name]")].map((field) => [field, ""]));
  let isRevealed = false;
  let changeCount = 0;

  function trackChanges() {
    for (const [field, value] of unedited) {
      const isRemoved = field.parentElement.querySelector(":checked");
      if (field.value === value || isRemoved) field.removeAttribute("name");
      else field.name = `value:${field.dataset.name}`;
    }
    const isFilled = (part) => [...part.querySelectorAll("input, textarea")].some((field) => field.value);
    const additions = [...form.querySelectorAll(".new, details")].filter(isFilled);
    changeCount = additions.length + form.querySelectorAll("[data-name][name], :checked").length;
    byId("apply").disabled = !changeCount;
    byId("change-count").textContent = changeCount ? `${changeCount} pending.` : "";
  }

  /** Show the values, or hide them if there are none. Edits are kept. */
  function showValues(values) {
    isRevealed = Boolean(values);
    byId("reveal").textContent = isRevealed ? "Hide values" : "Reveal values";
    for (const [field, value] of unedited) {
      if (field.value !== value) continue;
      const revealed = values?.[field.dataset.source][field.dataset.name];
      field.value = revealed ?? "";
      field.placeholder = revealed === undefined ? MASK : "(empty)";
      field.rows = Math.min(field.value.split("\n").length, 12);
      unedited.set(field, field.value); // The browser has normalized its line breaks.
    }
  }

  async function reveal() {
    const body = new URLSearchParams({ base_id: byId("base-id").value, type: byId("process-type").value });
    const response = await fetch(`${form.action}/reveal`, { method: "POST", body, headers: { "HX-Request": "true" } });
    if (response.status === 200) showValues(await response.json());
    else dashboard.showError(dashboard.errorOf(await response.text(), response.status));
  }

  byId("reveal")?.addEventListener("click", () =>
    isRevealed ? showValues() : reveal().catch(() => dashboard.showError("The connection was lost. Try again.")),
  );
  byId("add-variable")?.addEventListener("click", () => {
    const row = byId("new-variable").content.firstElementChild.cloneNode(true);
    byId("variable-rows").lastElementChild.before(row);
    row.querySelector("input").focus();
    row.querySelector("button").addEventListener("click", () => {
      row.remove();
      byId("add-variable").focus();
      trackChanges();
    });
  });
  form.addEventListener("input", trackChanges);
  form.addEventListener("keydown", (event) => {
    if (event.key !== "Enter" || !event.target.matches("input")) return;
    event.preventDefault(); // It would deploy a half-finished edit.
    event.target.nextElementSibling?.focus();
  });
  form.addEventListener("htmx:after:request", ({ detail }) => {
    if (detail.ctx.response.status < 400) changeCount = 0;
  });
  addEventListener("beforeunload", (event) => changeCount && event.preventDefault());
  document.addEventListener("dashboard:updated", () => {
    byId("outdated").hidden = byId("latest-release").textContent === byId("base-id").value;
  });
}
