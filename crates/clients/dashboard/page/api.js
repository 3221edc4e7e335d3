// Requests to `shoal ui`.

/** @type {{ token: string, title: string, prefix: string }} */
export const session = { token: '', title: 'Shoal', prefix: 'shoal', ...JSON.parse(localStorage.session ?? '{}') };

/** Trades the key in the address, if there is one, for a session. */
export async function openSession() {
  const key = location.hash.match(/^#key=([\w-]+)$/)?.[1];
  if (!key) return;
  history.replaceState(null, '', '#/');
  const answer = await fetch('/session', { method: 'POST', headers: { 'shoal-key': key } });
  if (answer.ok) localStorage.session = JSON.stringify(Object.assign(session, await answer.json()));
}

/** A GET, or a POST of `body`; a refusal is thrown. @param {string} path @param {{ body?: object, signal?: AbortSignal }} options */
export async function request(path, { body, signal } = {}) {
  const headers = { 'shoal-token': session.token, 'content-type': 'application/json' };
  const answer = await fetch(path, { method: body ? 'POST' : 'GET', headers, body: JSON.stringify(body), signal }).catch(() => {
    throw new Error(signal?.aborted ? 'the request timed out' : '`shoal ui` is not responding: start it again');
  });
  if (!answer.ok) throw new Error((await answer.json()).message);
  return answer;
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
