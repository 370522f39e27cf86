// The session, and requests with its token. The token is no cookie, so the browser never sends it unasked.

const SESSION = '/coracle/v1/dashboard/session';
const STORED = 'coracle.session';
/** How long the reader of a response may work before it pauses. */
const BUSY_MS = 50;

export const pause = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** `{ token, user, expires }`, or null. Tabs share it. */
export let session = JSON.parse(localStorage.getItem(STORED));

export async function signIn(code) {
  session = null;
  session = await json(SESSION, { method: 'POST', body: { code } });
  localStorage.setItem(STORED, JSON.stringify(session));
}

export async function signOut() {
  await request(SESSION, { method: 'DELETE' }).catch(() => {});
  endSession('You are signed out');
}

function endSession(why) {
  if (!session) return;
  // Another tab may have signed in since.
  if (localStorage.getItem(STORED) === JSON.stringify(session)) localStorage.removeItem(STORED);
  session = null;
  dispatchEvent(new CustomEvent('signedout', { detail: why }));
}

/** Gives a successful response. Otherwise it throws an error with the `message` and `code` of the Status. */
export async function request(path, { method = 'GET', query, accept = 'application/json', type, body, signal } = {}) {
  const headers = { accept };
  if (session) headers.authorization = `Bearer ${session.token}`;
  if (body) headers['content-type'] = type ?? (method === 'PATCH' ? 'application/merge-patch+json' : 'application/json');
  const options = { method, headers, signal, body: JSON.stringify(body), cache: 'no-store', redirect: 'error' };
  const send = () => fetch(query ? `${path}?${new URLSearchParams(query)}` : path, options);
  // Chromium aborts all requests when a network interface changes, as at each start of a container. Each request is safe to repeat.
  const response = await send().catch(send);
  if (response.ok) return response;
  if (response.status === 401) endSession('Your session has ended');
  const { message = `The server answered ${response.status}.` } = await response.json().catch(() => ({}));
  throw Object.assign(new Error(message), { code: response.status });
}

export const json = async (path, options) => (await request(path, options)).json();

/**
 * The text of a response, piece by piece. A read of data that has already arrived gives the browser no time for input or drawing,
 * so a fast sender would freeze the page. The reader therefore pauses for as long as it has worked.
 */
export async function* pieces(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let busy = 0;
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) {
    const began = performance.now();
    yield piece.value;
    busy += performance.now() - began;
    if (busy < BUSY_MS) continue;
    await pause(busy);
    busy = 0;
  }
}

/** Opens the channels of exec or attach. A WebSocket has no headers, so Kubernetes takes the token as a subprotocol. */
export function channels(path, query) {
  const token = btoa(session.token).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  const protocols = ['v5.channel.k8s.io', `base64url.bearer.authorization.k8s.io.${token}`];
  const socket = new WebSocket(`wss://${location.host}${path}?${new URLSearchParams(query)}`, protocols);
  socket.binaryType = 'arraybuffer';
  return socket;
}
