// Data that stays current: collections by list and watch, and the few answers that have no watch.

import { json, pause, pieces, request } from './api.js';
import { problem, quiet, update } from './dom.js';
import { JUDGED, apiPath, kinds } from './kinds.js';

/** The server computes the columns, so every kind looks as it does in kubectl. */
const TABLE = 'application/json;as=Table;v=v1;g=meta.k8s.io';
const RETRY_MS = 2000;
export const POLL_MS = 5000;
/** After a change of an object, the verdicts are asked for again this soon. */
const VERDICTS_MS = 1000;
/** A burst of changes is drawn once. */
const DRAW_MS = 80;

/** The placeholder for a source that has no data yet; null once it has. */
export const pending = (source) => (source.isLoaded ? null : source.error ? problem(source.error) : quiet('Loading…'));

const report = (isLive) => dispatchEvent(new CustomEvent('connection', { detail: isLive }));

/** The life of one view. Its requests end with it, and each change of their data draws it again. */
export class Scope {
  #controller = new AbortController();
  #listeners = [];
  #timer = null;
  /** The polls of verdicts, by namespace. */
  #verdicts = new Map();
  signal = this.#controller.signal;

  constructor() {
    const ages = setInterval(this.changed, POLL_MS);
    this.onClose(() => clearInterval(ages));
    document.addEventListener('visibilitychange', this.changed, { signal: this.signal });
  }

  close() {
    this.#controller.abort();
  }

  onClose(listener) {
    this.signal.addEventListener('abort', listener);
  }

  changed = () => {
    this.#timer ??= setTimeout(() => {
      this.#timer = null;
      if (!this.signal.aborted && !document.hidden) this.#listeners.forEach((listener) => listener());
    }, DRAW_MS);
  };

  /** Calls the listener now and after each change. */
  onChange(listener) {
    this.#listeners.push(listener);
    listener();
  }

  /** Keeps the children of an element equal to the result of `draw`. */
  show(element, draw) {
    this.onChange(() => update(element, draw()));
    return element;
  }

  /** Watches a collection. A kind that the cluster does not serve is empty. */
  watch(id, namespace, selectors = {}) {
    const collection = new Collection(id);
    if (kinds.has(id)) this.#follow(collection, apiPath(id, { namespace }), selectors);
    else collection.isLoaded = true;
    if (JUDGED.includes(id)) collection.verdicts = this.#verdictsOf(namespace ?? '');
    return collection;
  }

  #verdictsOf(namespace) {
    if (!this.#verdicts.has(namespace)) this.#verdicts.set(namespace, this.poll('/coracle/v1/verdicts', { namespace }));
    return this.#verdicts.get(namespace);
  }

  async #follow(collection, path, selectors) {
    // The values of Secrets reach the browser only when the user asks for them.
    const query = { ...selectors, includeObject: collection.id === 'secrets' ? 'Metadata' : 'Object' };
    const options = { accept: TABLE, signal: this.signal };
    while (!this.signal.aborted) {
      let wasOpen = false;
      try {
        const table = await json(path, { ...options, query });
        collection.replace(table);
        this.changed();
        const { resourceVersion } = table.metadata;
        const response = await request(path, { ...options, query: { ...query, watch: 1, resourceVersion } });
        wasOpen = true;
        report(true);
        let rest = '';
        for await (const piece of pieces(response)) {
          const lines = (rest + piece).split('\n');
          rest = lines.pop();
          for (const line of lines) collection.apply(JSON.parse(line));
          if (collection.verdicts) collection.verdicts.isOutdated = true;
          this.changed();
        }
      } catch (error) {
        // A watch also breaks while the cluster is healthy. Only the next list shows whether the cluster answers.
        if (!wasOpen) {
          collection.error = error;
          this.changed();
          if (this.signal.aborted || [400, 401, 403, 404].includes(error.code)) return;
          report(false);
        }
      }
      await pause(RETRY_MS);
    }
  }

  /** Asks again and again while the tab is visible. Gives `{ value, error, isLoaded }`. Setting its `isOutdated` shortens the wait. */
  poll(path, query) {
    const source = {};
    const wait = async () => {
      let waited = 0;
      do await pause(VERDICTS_MS);
      while ((waited += VERDICTS_MS) < POLL_MS && !source.isOutdated);
    };
    const ask = async () => {
      for (; !this.signal.aborted; await wait()) {
        if (document.hidden && source.isLoaded) continue;
        source.isOutdated = false;
        await json(path, { query, signal: this.signal }).then(
          (value) => Object.assign(source, { value, error: null, isLoaded: true }),
          (error) => Object.assign(source, { value: null, error, isLoaded: false }),
        );
        this.changed();
      }
    };
    ask();
    return source;
  }
}

/** The rows of a Table, each `{ cells, object }`, by namespace and name. */
class Collection {
  #rows = new Map();
  #sorted = null;
  columns = [];
  isLoaded = false;
  error = null;
  /** The poll of the verdicts, for a kind that has them. */
  verdicts = null;

  constructor(id) {
    this.id = id;
  }

  /** The `{ verdict, cause }` of `coracle why` for an object that it does not call healthy. */
  verdictOf({ metadata }) {
    const list = this.verdicts?.value;
    if (list) list.byUid ??= new Map(list.items.map((item) => [item.uid, item]));
    return list?.byUid.get(metadata.uid);
  }

  get rows() {
    return (this.#sorted ??= [...this.#rows.keys()].sort().map((key) => this.#rows.get(key)));
  }

  replace(table) {
    Object.assign(this, { columns: table.columnDefinitions, isLoaded: true, error: null });
    this.#rows.clear();
    this.apply({ type: 'ADDED', object: table });
  }

  /** An ERROR event has no rows. The server then closes the watch, and a new list follows. */
  apply({ type, object: table }) {
    this.#sorted = null;
    for (const row of table.rows ?? []) {
      const { metadata } = row.object;
      delete metadata.managedFields;
      const key = `${metadata.namespace} ${metadata.name}`;
      if (type === 'DELETED') this.#rows.delete(key);
      else this.#rows.set(key, row);
    }
  }
}
