// Keep a page current. When the server announces a change, fetch the page again and merge each `[id][data-live]`.
"use strict";

{
  const RETRY_MIN_MS = 1000;
  const RETRY_MAX_MS = 10000;
  const NAVIGATION_TIMEOUT_MS = 10000;
  const interruptions = new Set();

  function setInterrupted(key, isInterrupted) {
    interruptions[isInterrupted ? "add" : "delete"](key);
    document.getElementById("connection").hidden = !interruptions.size;
  }

  const fetchPage = (method) => fetch(location.href, { method, headers: { "X-Live": "1" }, redirect: "manual" });
  // After a reload, the server shows the sign-in page or explains why the page is gone.
  const isGone = (response) => response.type === "opaqueredirect" || [401, 403, 404].includes(response.status);

  /**
   * Call `onEvent` with each value of a stream. Reconnect visibly, and pause while the tab is hidden.
   * `url` may be a function that returns where to resume. Return a function that ends the stream.
   */
  dashboard.stream = (url, onEvent) => {
    let source, timer;
    let delayMs = RETRY_MIN_MS;

    function disconnect() {
      source?.close();
      clearTimeout(timer);
    }

    function connect() {
      disconnect();
      if (document.hidden) return;
      source = new EventSource(typeof url === "function" ? url() : url);
      source.onopen = () => setInterrupted(connect, false);
      source.onmessage = ({ data }) => {
        delayMs = RETRY_MIN_MS;
        onEvent(JSON.parse(data));
      };
      source.onerror = ({ data }) => {
        const wasRefused = data || source.readyState === EventSource.CLOSED;
        disconnect();
        setInterrupted(connect, true);
        timer = setTimeout(connect, delayMs * (0.5 + Math.random()));
        delayMs = Math.min(2 * delayMs, RETRY_MAX_MS);
        if (wasRefused) fetchPage("HEAD").then((response) => isGone(response) && leave(), () => {});
      };
    }

    document.addEventListener("visibilitychange", connect);
    connect();
    return () => {
      document.removeEventListener("visibilitychange", connect);
      disconnect();
      setInterrupted(connect, false);
    };
  };

  // A form that deletes or renames the page's object navigates by itself. A reload would cancel that.
  const isSubmitting = () => document.querySelector("form.htmx-request");
  // The same holds until the next page arrives. A download or a cancelled navigation brings none, hence the deadline.
  let navigationDeadlineMs = 0;
  addEventListener("beforeunload", () => (navigationDeadlineMs = performance.now() + NAVIGATION_TIMEOUT_MS));

  function leave() {
    if (performance.now() < navigationDeadlineMs) setTimeout(dashboard.refresh, NAVIGATION_TIMEOUT_MS);
    else if (!isSubmitting()) location.reload();
  }

  function isEdited(node) {
    if (node.matches("select")) return node.selectedIndex !== Math.max(0, [...node].findIndex((option) => option.defaultSelected));
    if (node.matches("[type=checkbox], [type=radio]")) return node.checked !== node.defaultChecked;
    return node.matches("input, textarea") && node.value !== node.defaultValue;
  }

  const callbacks = {
    beforeNodeMorphed(node, fresh) {
      if (!(node instanceof Element)) return true;
      return !(node.isEqualNode(fresh) || node.matches("[data-keep], dialog[open], .htmx-request") || isEdited(node));
    },
    beforeAttributeUpdated: (name, node) => !(name === "open" && node.matches("details")),
  };

  async function update() {
    const response = await fetchPage("GET");
    if (isGone(response)) return leave();
    if (!response.ok) throw new Error(`status ${response.status}`);
    const page = new DOMParser().parseFromString(await response.text(), "text/html");
    // Merging could turn the form that awaits confirmation into another row's form.
    const confirmation = document.getElementById("confirm");
    if (confirmation) await new Promise((resolve) => confirmation.addEventListener("close", resolve));
    for (const region of document.querySelectorAll("[data-live]")) {
      const fresh = page.getElementById(region.id);
      if (!fresh) continue;
      Idiomorph.morph(region, [...fresh.childNodes], { morphStyle: "innerHTML", callbacks });
      htmx.process(region);
    }
    document.dispatchEvent(new Event("dashboard:updated"));
  }

  let isStale = false;
  let isUpdating = false;

  /** Update the live regions. Calls during an update cause one further update. */
  dashboard.refresh = async () => {
    isStale = true;
    if (isUpdating) return;
    isUpdating = true;
    while (isStale && !document.hidden) {
      isStale = false;
      const hasFailed = await update().then(() => false, () => true);
      setInterrupted(update, hasFailed);
      isStale ||= hasFailed;
      if (hasFailed) await new Promise((resolve) => setTimeout(resolve, 3 * RETRY_MIN_MS));
    }
    isUpdating = false;
  };

  // The back button must not show a page of a session that has ended.
  addEventListener("pageshow", ({ persisted }) => persisted && location.reload());

  // A page without live regions also listens, so that it closes when the session ends.
  if (document.body.dataset.changes) {
    dashboard.stream(document.body.dataset.changes, ({ topic }) => {
      document.dispatchEvent(new Event(`dashboard:${topic}`));
      if (document.querySelector(topic === "state" ? "[data-live]" : `[data-live=${topic}]`)) dashboard.refresh();
    });
  }
}
