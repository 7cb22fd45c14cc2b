// Behavior that all pages share: messages, forms, dialogs, the theme, relative times and the app finder.
"use strict";

window.dashboard = {};

{
  const NOTICE_MS = 6000;
  const THEMES = ["system", "light", "dark"];
  const root = document.documentElement;
  const byId = (id) => document.getElementById(id);
  const fromTemplate = (id) => byId(id).content.firstElementChild.cloneNode(true);
  const onClick = (selector, handle) =>
    document.addEventListener("click", (event) => {
      const element = event.target.closest(selector);
      if (element) handle(element);
    });

  // Messages

  function callout(text, tone) {
    const element = fromTemplate(`callout-${tone}`);
    element.querySelector("p").textContent = text;
    return element;
  }

  function toast(content) {
    const element = fromTemplate("toast");
    element.prepend(content);
    for (const other of byId("messages").children) if (other.isEqualNode(element)) other.remove();
    return byId("messages").appendChild(element);
  }

  /** Show a confirmation for a few seconds. */
  dashboard.notify = (text) => {
    const element = toast(callout(text, "ok"));
    setTimeout(() => element.remove(), NOTICE_MS);
  };

  /** Show an error (text or an element) in the form around `source`, or else until it is dismissed. */
  dashboard.showError = (error, source) => {
    const content = typeof error === "string" ? callout(error, "bad") : error;
    const slot = (source?.closest("form") ?? source)?.querySelector(".form-error");
    if (!slot?.isConnected) return toast(content);
    slot.replaceChildren(content);
    slot.scrollIntoView({ block: "nearest" });
  };

  /** Return the message of an error response. */
  dashboard.errorOf = (html, status) =>
    new DOMParser().parseFromString(html, "text/html").querySelector("[data-error]") ??
    `The request failed with status ${status}. Reload the page to see the current state.`;

  if (byId("messages").dataset.notice) dashboard.notify(byId("messages").dataset.notice);
  onClick("[data-dismiss]", (button) => button.closest(".toast").remove());
  onClick("[data-copy]", (button) =>
    navigator.clipboard.writeText(button.dataset.copy).then(
      () => dashboard.notify("Copied."),
      () => dashboard.showError("The browser refused to copy. Select the text instead."),
    ),
  );

  // Forms and dialogs

  // htmx would queue the second click of a double click, and send it after the first.
  htmx.on("htmx:config:request", (event) => {
    const { sourceElement, request } = event.detail.ctx;
    if (request.method === "POST" && sourceElement.matches(".htmx-request")) event.preventDefault();
  });
  htmx.on("htmx:before:request", ({ detail: { ctx } }) =>
    ctx.sourceElement.querySelector(".form-error")?.replaceChildren(),
  );
  htmx.on("htmx:after:request", (event) => {
    const { sourceElement, response, text } = event.detail.ctx;
    if (response.status < 400) return;
    event.preventDefault(); // htmx would replace the form, and the user's input, with the error.
    dashboard.showError(dashboard.errorOf(text, response.status), sourceElement);
  });
  // htmx would run the scripts in a response. No fragment of ours has one, so it could only have been injected.
  htmx.on("htmx:before:swap", ({ detail: { tasks } }) => {
    for (const { fragment } of tasks) {
      for (const script of fragment.querySelectorAll("script")) script.remove();
    }
  });
  htmx.on("htmx:error", ({ detail: { ctx } }) => {
    if (!ctx) return; // No request was started.
    dashboard.showError("The connection was lost. Check whether the change was made before you retry.", ctx.sourceElement);
  });
  htmx.on("htmx:confirm", (event) => {
    const { ctx, issueRequest, dropRequest } = event.detail;
    const source = ctx.sourceElement;
    event.preventDefault();
    const dialog = document.body.appendChild(fromTemplate("confirm-template"));
    const button = ctx.request.submitter ?? source.querySelector("button") ?? source;
    const expected = source.dataset.confirmText ?? "";
    const yes = byId("confirm-yes");
    byId("confirm-question").textContent = ctx.confirm;
    dialog.querySelector("code").textContent = expected;
    dialog.querySelector(".field").hidden = !expected;
    yes.textContent = button.textContent.trim() || "Confirm";
    yes.className = button.matches(".danger") ? "primary danger" : "primary";
    yes.disabled = Boolean(expected);
    dialog.addEventListener("input", ({ target }) => (yes.disabled = target.value.trim() !== expected));
    dialog.addEventListener("close", () => {
      dialog.remove();
      if (dialog.returnValue === "yes") issueRequest();
      else dropRequest(); // Otherwise htmx would hold back all later requests of this form.
    });
    dialog.showModal();
  });

  function openDialog(id) {
    byId(id).showModal();
    byId(id).querySelector("input:not([type=hidden]), select, textarea")?.focus();
    if (id === "finder") loadApps();
  }

  onClick("[data-open]", (button) => openDialog(button.dataset.open));
  onClick("[data-close]", (button) => button.closest("dialog").close());
  onClick("[data-menu]", (button) => button.setAttribute("aria-expanded", button.ariaExpanded !== "true"));
  const tab = document.querySelector(".tabs [aria-current]");
  const revealTab = () => (tab.parentElement.scrollLeft = tab.offsetLeft - innerWidth / 3);
  if (tab) new ResizeObserver(revealTab).observe(tab.parentElement);

  // The theme

  function announceTheme() {
    document.querySelector("[data-theme-toggle] span")?.replaceChildren(`Theme: ${root.dataset.theme}`);
    document.dispatchEvent(new Event("dashboard:theme"));
  }

  /** Return the current value of a color token such as "--accent", for drawing on a canvas. */
  dashboard.color = (token) => {
    const probe = document.body.appendChild(document.createElement("span"));
    probe.style.color = `var(${token})`;
    const { color } = getComputedStyle(probe);
    probe.remove();
    return color;
  };

  announceTheme();
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", announceTheme);
  onClick("[data-theme-toggle]", () => {
    root.dataset.theme = THEMES[(THEMES.indexOf(root.dataset.theme) + 1) % THEMES.length];
    localStorage.setItem("theme", root.dataset.theme);
    announceTheme();
  });

  // Relative times, as in rendering.py

  function formatRelative(ageS) {
    const unit = [["d", 86400], ["h", 3600], ["min", 60]].find(([, unitS]) => Math.abs(ageS) >= unitS);
    if (!unit) return ageS > -5 ? "just now" : "in under a minute";
    const duration = `${Math.floor(Math.abs(ageS) / unit[1])} ${unit[0]}`;
    return ageS > 0 ? `${duration} ago` : `in ${duration}`;
  }

  setInterval(() => {
    for (const time of document.querySelectorAll("time[data-relative]")) {
      time.textContent = formatRelative((Date.now() - Date.parse(time.dateTime)) / 1000);
    }
  }, 30000);

  // The app finder

  const finder = byId("finder");
  let loading = Promise.resolve();
  // `loading` is also fulfilled if the request has failed.
  let hasAppList = false;
  finder?.addEventListener("htmx:after:swap", () => (hasAppList = true));

  function loadApps() {
    finder.querySelector("input").select();
    loading = htmx.ajax("GET", "/find", { source: "#finder-results", target: "#finder-results" }).then(filterApps);
  }

  function filterApps() {
    if (!hasAppList) return;
    const text = finder.querySelector("input").value.trim().toLowerCase().replace(/^https?:\/\/|\/.*/g, "");
    const links = [...finder.querySelectorAll("a")];
    for (const link of links) {
      link.hidden = !link.dataset.names.includes(text);
      if (text && link.dataset.names.split(" ").includes(text)) link.parentElement.prepend(link);
    }
    byId("finder-status").textContent = links.some((link) => !link.hidden) ? "" : "No app matches.";
  }

  finder?.addEventListener("input", () => loading.then(filterApps));
  finder?.addEventListener("click", ({ target }) => target === finder && finder.close());
  finder?.addEventListener("keydown", (event) => {
    const items = () => [...finder.querySelectorAll("input, a:not([hidden])")];
    const step = { ArrowDown: 1, ArrowUp: -1 }[event.key];
    if (step) {
      event.preventDefault();
      items()[items().indexOf(event.target) + step]?.focus();
    }
    if (event.key === "Escape") finder.close();
    if (event.key === "Enter" && event.target.matches("input")) loading.then(() => items()[1]?.click());
  });
  document.addEventListener("keydown", (event) => {
    if (event.key !== "/" || event.ctrlKey || event.metaKey || !finder) return;
    if (event.target.closest("input, textarea, select, dialog")) return;
    event.preventDefault();
    openDialog("finder");
  });
}
