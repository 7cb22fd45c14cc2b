// Passkeys, the choice of a second factor, and the token of a one-time link.
"use strict";

{
  const PASSKEY_ERRORS = {
    InvalidStateError: "This device already has a passkey for your account.",
    NotAllowedError:
      "No passkey was used. The request was cancelled, or the browser does not trust this site's certificate.",
  };

  async function getPasskey(form) {
    const response = await fetch("/signin/passkey/challenge", { method: "POST", headers: { Accept: "application/json" } });
    const body = await response.json();
    if (!response.ok) throw new Error(`${body.message}; ${body.hint}`);
    form.elements.ticket.value = body.ticket;
    return navigator.credentials.get({ publicKey: PublicKeyCredential.parseRequestOptionsFromJSON(body.options) });
  }

  function createPasskey(form, options) {
    options.user.displayName = options.user.name ||= form.elements.name.value;
    return navigator.credentials.create({ publicKey: PublicKeyCredential.parseCreationOptionsFromJSON(options) });
  }

  // Ask the authenticator before a form with a passkey field is sent.
  // htmx has read the form by now, so this handler cancels the request, and submits the form again with the answer.
  // `requestSubmit` calls the handler again before it returns, so the flag is set only during that call.
  let isSubmittingAnswer = false;
  htmx.on("htmx:config:request", async (event) => {
    if (isSubmittingAnswer) return;
    const { sourceElement: form, request } = event.detail.ctx;
    const field = form.querySelector("[name=passkey]:enabled");
    const options = field?.dataset.options;
    // A new passkey is sent again after an error such as a weak password.
    if (!field || event.defaultPrevented || (options && field.value)) return;
    event.preventDefault();
    try {
      if (!window.PublicKeyCredential?.parseRequestOptionsFromJSON) throw new Error("Passkeys need a newer browser.");
      field.value = JSON.stringify(await (options ? createPasskey(form, JSON.parse(options)) : getPasskey(form)));
      isSubmittingAnswer = true;
      form.requestSubmit(request.submitter);
    } catch (error) {
      dashboard.showError(PASSKEY_ERRORS[error.name] ?? error.message, form);
    } finally {
      isSubmittingAnswer = false;
    }
  });

  document.addEventListener("change", ({ target }) => {
    if (target.name !== "factor") return;
    for (const fields of target.form.querySelectorAll("[data-factor]")) {
      fields.hidden = fields.disabled = fields.dataset.factor !== target.value;
    }
  });

  const linkField = document.querySelector("#open-link [name=link]");
  if (linkField) {
    linkField.value = location.hash.slice(1);
    addEventListener("hashchange", () => location.reload());
  }
}
