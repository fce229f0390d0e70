// The form that asks for a token, on a listener that needs one.

import { hasToken, setToken } from "./http.js";
import { byId, input, render } from "./dom.js";

/** Replaces the member's status with the form. */
export function ask() {
  // Requests without a token may still be answered after the one that was refused.
  if (hasToken()) render(byId("token-error"), ["This member does not accept the token. It may have been revoked."]);
  setToken("");
  if (!byId("token-form").hidden) return;
  showForm(true);
  input("token").focus();
}

/** @param {boolean} isShown */
export function showForm(isShown) {
  byId("token-form").hidden = !isShown;
  document.body.classList.toggle("locked", isShown);
}

/** @param {() => void} entered called when the operator has entered a token */
export function start(entered) {
  byId("token-form").addEventListener("submit", (event) => {
    event.preventDefault();
    render(byId("token-error"), []);
    setToken(input("token").value.trim());
    input("token").value = "";
    entered();
  });
}
