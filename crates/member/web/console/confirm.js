// The step before every change: it shows what will change, and if that has changed meanwhile, it asks again.

import { session } from './api.js';
import { alertLine, buttons, close, explain, isOpen, open, reason } from './dialog.js';
import { button, h, refresh } from './dom.js';
import { quotaAdvice } from './tenants.js';
import { id } from './text.js';

/** @typedef {import('./messages').Plan} Plan */

const CHANGED =
  'Nothing was written, because this has changed meanwhile. Check it again, or stop a client that keeps changing it.';

/**
 * Shows a plan and asks for its confirmation. The plan is then read again, and is carried out only if it says the same.
 * @param {string} verb
 * @param {string} key
 * @param {() => Promise<Plan>} read Makes the plan from the current state of the cluster.
 * @param {() => void} [back] Returns to the editor.
 */
export function confirm(verb, key, read, back) {
  const backButton = back && button('Back', back);
  const load = async () => {
    const { content, action } = await read();
    const footnote = action && h('p', { class: 'faint' }, `Cluster ${id(session.clusterId)}. ${action.footnote}`);
    const view = h('div', {}, ...content, footnote);
    return { view, action, facts: JSON.stringify([action?.mayShrink || view.textContent, action?.unlisted]) };
  };
  const unreadable = (/** @type {unknown} */ error) =>
    `Nothing was written, because the current state could not be read: ${reason(error)}.`;

  const begin = async (/** @type {string} */ notice) => {
    const state = h('p', { role: 'status' }, 'Reading the current state…');
    open(verb, key, state, buttons(backButton));
    try {
      const plan = await load();
      if (state.isConnected) ask(plan, notice);
    } catch (error) {
      state.replaceWith(alertLine(unreadable(error)));
    }
  };

  /** @type {(plan: Awaited<ReturnType<typeof load>>, notice: string) => void} */
  const ask = ({ view, action, facts }, notice) => {
    const failure = alertLine();
    const proceed = async () => {
      if (!action || !submit) return;
      submit.disabled = true;
      const fresh = await load().catch((error) => failure.replaceChildren(unreadable(error)));
      // The user may have canceled meanwhile.
      if (!view.isConnected) return;
      if (!fresh) return submit.removeAttribute('disabled');
      if (fresh.facts !== facts) return ask(fresh, CHANGED);
      failure.replaceChildren();
      try {
        const response = await action.write();
        if (!response.succeeded) {
          if (view.isConnected) begin(CHANGED);
        } else if (view.isConnected || !isOpen()) {
          // Also after a Cancel that came too late, unless the dialog holds another change by now.
          close();
          action.done?.(response);
        }
      } catch (error) {
        failure.textContent = explain(error);
        failure.append(h('span', {}, ...(await quotaAdvice(error, { start: key, end: `${key}\0` }))));
      }
      refresh();
    };
    const submit = action && button(action.title, proceed, action.isDangerous ? 'danger' : 'primary');
    open(verb, key, alertLine(notice), view, failure, buttons(backButton, submit));
  };
  begin('');
}
