// The session, and requests with its token. The token is no cookie, so the browser never sends it unasked.

const SESSION = '/coracle/v1/dashboard/session';
const STORED = 'coracle.session';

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

/** The text of a response, piece by piece. */
export async function* pieces(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let piece = await reader.read(); !piece.done; piece = await reader.read()) yield piece.value;
}

/** Opens the channels of exec or attach. A WebSocket has no headers, so Kubernetes takes the token as a subprotocol. */
export function channels(path, query) {
  const token = btoa(session.token).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
  const protocols = ['v5.channel.k8s.io', `base64url.bearer.authorization.k8s.io.${token}`];
  const socket = new WebSocket(`wss://${location.host}${path}?${new URLSearchParams(query)}`, protocols);
  socket.binaryType = 'arraybuffer';
  return socket;
}
