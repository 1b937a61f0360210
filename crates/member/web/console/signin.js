// Asks for a user in a dialog above the screen, which is hidden until the dialog closes.

import { authenticate, call, Refusal, session } from './api.js';
import { h } from './dom.js';

const dialog = /** @type {HTMLDialogElement} */ (document.getElementById('sign-in'));

/** Resolves when the user has signed in, and rejects if the dialog is closed. */
export function signIn() {
  const hadUser = session.token !== '';
  const user = h('input', {
    name: 'user',
    autocomplete: 'username',
    autocapitalize: 'none',
    spellcheck: 'false',
    required: true,
  });
  const password = h('input', { name: 'password', type: 'password', autocomplete: 'current-password' });
  const wrong = h('p', { role: 'alert', class: 'bad' });
  const button = h('button', { class: 'primary' }, 'Sign in');
  const outage = h('p', { role: 'status', class: 'warning', hidden: true });
  user.value = session.user;
  /** @type {PromiseWithResolvers<void>} */
  const done = Promise.withResolvers();

  const submit = async (/** @type {Event} */ event) => {
    event.preventDefault();
    button.disabled = true;
    wrong.textContent = '';
    try {
      await authenticate(user.value, password.value);
      done.resolve();
      dialog.close();
    } catch (error) {
      const isRefusal = error instanceof Refusal;
      wrong.textContent = isRefusal ? `${error.message}.` : 'The member does not respond. Try again.';
      password.select();
    }
    button.disabled = false;
  };
  const why = hadUser
    ? 'Your session has expired. Sign in again to continue.'
    : 'Sign in with a user of this cluster. The console shows what that user may read.';
  dialog.replaceChildren(
    h(
      'form',
      { onsubmit: submit },
      h('h2', { id: 'sign-in-title' }, 'Sign in'),
      h('p', {}, why),
      outage,
      h('label', {}, 'User', user),
      h('label', {}, 'Password', password),
      wrong,
      button,
    ),
  );
  dialog.onclose = () => done.reject(new Refusal({ message: 'Not signed in', code: 16 }));
  dialog.showModal();
  (session.user ? password : user).focus();
  reportOutage(outage);
  return done.promise;
}

/**
 * Explains why a sign-in cannot succeed, for as long as the dialog is open.
 * @param {HTMLElement} line
 */
async function reportOutage(line) {
  while (dialog.open && line.isConnected) {
    /** @type {{ outage?: string[] | null }} */
    const { outage } = document.hidden ? {} : await call('session').catch(() => ({}));
    const text = outage?.length
      ? `This member has lost the quorum, which a sign-in needs. Missing members: ${outage.join(', ')}. Start them, or try the console of another member.`
      : 'This member has no leader, which a sign-in needs. Its server log has the reason.';
    line.hidden = !outage;
    if (outage && line.textContent !== text) line.textContent = text;
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}
