// Keeps the search and the selected kind of calls in the URL, so that Back and a reload restore them.
/* global history, location, URLSearchParams, window */
import { $ } from "./tables.mjs";

const field = /** @type {HTMLInputElement} */ ($("find"));
const kind = /** @type {HTMLSelectElement} */ ($("calls-kind"));

/** The text to find. In double quotes, it must be a whole name. */
export const search = () => field.value.trim();

export const callsKind = () => Object.fromEntries(new URLSearchParams(kind.value));

/**
 * The address of the page with a search.
 * @param {string} text
 */
export function address(text) {
  const query = new URLSearchParams(Object.entries({ q: text, calls: kind.value }).filter(([, value]) => value));
  return query.size ? `/?${query}` : "/";
}

/** Whether the newest entry of the history is from typing, which further typing replaces. */
let isTyped = false;

/** @type {(isTyping: boolean) => void} */
let onChange = () => {};

/**
 * Starts a search, as for a click on a name.
 * @param {string} text
 */
export function find(text) {
  field.value = text;
  isTyped = false;
  history.pushState(null, "", address(text));
  onChange(false);
}

function readAddress() {
  const query = new URLSearchParams(location.search);
  field.value = query.get("q") ?? "";
  kind.value = query.get("calls") ?? "";
  if (kind.selectedIndex < 0) kind.value = "";
  isTyped = false;
}

/**
 * Applies the URL, and reports each later change.
 * @param {(isTyping: boolean) => void} listener
 */
export function watch(listener) {
  onChange = listener;
  readAddress();
  window.addEventListener("popstate", () => {
    readAddress();
    onChange(false);
  });
  field.addEventListener("input", () => {
    history[isTyped ? "replaceState" : "pushState"](null, "", address(search()));
    isTyped = true;
    onChange(true);
  });
  kind.addEventListener("change", () => find(search()));
}
