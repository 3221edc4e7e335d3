// The session, and requests to the dashboard's server.

/** Managers serve the dashboard under /ui/, and `shoal ui` serves it at the root. */
export const isShared = location.pathname.endsWith('/ui/');
const SESSION_TIMEOUT_MS = 30_000;

/** `token` protects against CSRF. The API token is never stored in the browser. @type {Session} */
export const session = { token: '', title: 'Shoal', prefix: 'shoal', name: '', role: 'admin', stacks: null, viewed: null, ...JSON.parse(localStorage.session ?? '{}') };

/** @param {Partial<Session>} next */
function adopt(next) {
  // One person's drafts and data must not be shown to the next, or kept with another role.
  if (session.name && (next.name !== session.name || next.role !== session.role)) {
    session.token = '';
    location.reload();
  } else Object.assign(session, next);
  dispatchEvent(new Event('session'));
}

// All tabs share one cookie, so they must share its session too.
addEventListener('storage', ({ key, newValue }) => key === 'session' && adopt(JSON.parse(newValue ?? '{}')));

/** @param {string} key An API token, or the key from the link of `shoal ui`. */
export async function signIn(key) {
  const answer = await request('/session', { method: 'POST', headers: { 'shoal-key': key }, signal: AbortSignal.timeout(SESSION_TIMEOUT_MS) });
  const next = await answer.json();
  localStorage.session = JSON.stringify(next);
  adopt(next);
}

export async function signOut() {
  await request('/session', { method: 'DELETE', signal: AbortSignal.timeout(SESSION_TIMEOUT_MS) });
  localStorage.removeItem('session');
  adopt({});
}

/** Trades the key in the address, if there is one, for a session. */
export async function openSession() {
  const key = location.hash.match(/^#key=([\w-]+)$/)?.[1];
  if (!key) return;
  history.replaceState(null, '', '#/');
  // A link must not sign anyone in to a shared dashboard. After a wrong key, the next request says what to do.
  if (!isShared) await signIn(key).catch(() => {});
}

/**
 * Sends a GET, or a POST if there is a body. An error response is thrown, with its status as the cause.
 * @param {string} path @param {{ body?: object, signal?: AbortSignal, method?: string, headers?: Record<string, string> }} options
 */
export async function request(path, { body, signal, method = body ? 'POST' : 'GET', headers } = {}) {
  const { token } = session;
  headers = { 'shoal-token': token, 'content-type': 'application/json', ...headers };
  const answer = await fetch(`.${path}`, { method, headers, body: JSON.stringify(body), signal }).catch(() => {
    throw new Error(signal?.aborted ? 'the request timed out' : isShared ? 'the cluster is not responding' : '`shoal ui` is not responding: start it again');
  });
  if (answer.ok) return answer;

  if (isShared && answer.status === 401 && token === session.token) adopt({ ...session, token: '' });
  // A proxy's error page is not JSON.
  const { message, Shoal } = await answer.json().catch(() => ({}));
  // `message` is worded for Docker's clients, and has no hint.
  const own = Shoal?.Message && [Shoal.Field, Shoal.Message, Shoal.Hint].filter(Boolean).join(': ');
  throw new Error((own || message) ?? `the server responded with status ${answer.status}`, { cause: answer.status });
}

/** @param {Response} answer */
export async function* chunks(answer) {
  const reader = answer.body?.getReader();
  for (let read; (read = await reader?.read())?.value; ) yield /** @type {Uint8Array} */ (read.value);
}

/** @param {Response} answer */
export async function* jsonLines(answer) {
  const decoder = new TextDecoder();
  let rest = '';
  for await (const chunk of chunks(answer)) {
    const lines = (rest + decoder.decode(chunk, { stream: true })).split('\n');
    rest = lines.pop() ?? '';
    for (const line of lines) yield JSON.parse(line);
  }
}

/** @type {(ms: number) => Promise<void>} */
export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** @param {unknown} error */
export const messageOf = (error) => (error instanceof Error ? error.message : String(error));
