// Fetches the console's data, and marks each section whose data is old or lacks some nodes. Nothing else decides that.
/* global fetch, AbortSignal, URLSearchParams */
import { $, heading } from "./tables.mjs";

const TIMEOUT = 10000;

/** A node whose records begin within this time is named, because the lists and graphs cover an hour. */
const PERIOD = 3600000;

/**
 * The nodes that a response lacks, and the time at which the records of each other node begin.
 * @typedef {{ unheard?: string[], since_unix_ms?: Record<string, number> }} Coverage
 */

/**
 * The last response of one kind, the time of its arrival, its search, and the error of a later request.
 * @typedef {{ data?: any, receivedAt?: number, search?: string, error?: RequestError }} Source
 */

/** @type {Record<string, Source>} */
export const sources = { look: {}, lately: {}, graphs: {}, calls: {} };

/**
 * The sources of each section, with the part of a response that says which nodes it covers.
 * @type {Record<string, Record<string, (data: any) => Coverage>>}
 */
const SECTIONS = {
  services: { look: () => ({}) },
  users: { lately: ({ users }) => users },
  failed: { lately: ({ failed }) => failed },
  rejected: { lately: ({ rejected }) => rejected },
  workers: { look: () => ({}) },
  departed: { lately: ({ departed }) => departed },
  functions: { look: () => ({}), graphs: (graphs) => graphs },
  calls: { calls: (calls) => calls },
  sessions: { look: () => ({}) },
  events: { lately: ({ events }) => events },
  regions: { look: () => ({}) },
  groups: { look: () => ({}) },
  nodes: { look: () => ({}) },
  lately: { lately: () => ({}) },
  closes: { lately: ({ closes }) => closes },
};

/** The sections that show replicated state, which is out of date without a quorum. */
const REPLICATED = ["services", "workers", "functions", "sessions", "regions", "lately"];

/** A failed request. Its message is a sentence, and its status is 0 without a response. */
export class RequestError extends Error {
  /**
   * @param {number} status
   * @param {string} text
   */
  constructor(status, text) {
    super(text.replace(/^./, (first) => first.toUpperCase()).replace(/\.?$/, "."));
    this.status = status;
  }
}

/**
 * @param {string} path
 * @param {Record<string, string>} query
 */
export async function request(path, query = {}) {
  try {
    const response = await fetch(`/console/${path}?${new URLSearchParams(query)}`, { signal: AbortSignal.timeout(TIMEOUT) });
    if (response.ok) return await response.json();
    throw new RequestError(response.status, (await response.text()).split("\n")[0]);
  } catch (error) {
    throw error instanceof RequestError ? error : new RequestError(0, "this node does not respond");
  }
}

/**
 * Updates a source. Returns false if its response has become obsolete meanwhile.
 * @param {string} name
 * @param {() => Record<string, string>} query
 */
export async function load(name, query = () => ({})) {
  const sent = query();
  const source = await request(name, sent).then(
    (data) => ({ data, receivedAt: Date.now(), search: sent.q }),
    (error) => ({ ...sources[name], error }),
  );
  const isCurrent = JSON.stringify(sent) === JSON.stringify(query());
  if (isCurrent) sources[name] = source;
  return isCurrent;
}

/** @param {number} unixMs */
export const timeOfDay = (unixMs) => new Date(unixMs).toLocaleTimeString("en-GB");

/** @param {string[]} names */
const some = (names) => (names.length > 4 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more` : names.join(", "));

/** @param {Coverage} coverage */
function gaps({ unheard = [], since_unix_ms: since = {} }) {
  const recent = Object.keys(since).filter((node) => since[node] > sources.look.data?.unix_ms - PERIOD);
  const minutes = Map.groupBy(recent, (node) => timeOfDay(since[node]).slice(0, 5));
  return [unheard.length && `without ${some(unheard)}`, ...[...minutes].map(([minute, nodes]) => `${some(nodes)} only since ${minute}`)];
}

/** Whether a section lacks the data of some node. @param {Coverage} coverage */
export const lacksNodes = ({ unheard = [] }) => unheard.length > 0;

export function markSections() {
  for (const [section, parts] of Object.entries(SECTIONS)) {
    const own = Object.keys(parts).map((name) => sources[name]);
    // If the node is gone, the other sources only have not noticed yet.
    const old = own.filter(({ error }) => sources.look.error || (error && ![400, 404].includes(error.status)));
    const times = old.flatMap(({ receivedAt }) => receivedAt ?? []);
    const age = old.length
      ? (times.length ? `as of ${timeOfDay(Math.min(...times))}` : "not loaded")
      : REPLICATED.includes(section) && sources.look.data?.verdict.stale && "may be out of date";
    const missing = Object.entries(parts).flatMap(([name, coverage]) => (sources[name].data ? gaps(coverage(sources[name].data)) : []));
    heading(section, "mark", [age, ...missing].filter(Boolean).join("; "));
    $(section).classList.toggle("stale", Boolean(age));
  }
}
