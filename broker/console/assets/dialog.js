// Overlays: form dialogs, confirmations, the detail drawer and toasts.

import { commandBox } from './command.js';
import { fill, h, rerender } from './dom.js';
import { number } from './format.js';
import { t } from './i18n.js';
import { button, errorNotice, field, loading, notice, toneIcon } from './ui.js';

const TOAST_MS = 4000;
/** The time for which a toast stays if it reports something else than a success. */
const WARNING_TOAST_MS = 15_000;

/** The live region that contains the toasts. The page layout includes it. */
export const toasts = h('div', { class: 'toasts', role: 'status' });

export function toast(text, tone = 'ok') {
  const element = h('div', { class: `toast ${tone}` }, toneIcon(tone), h('span', {}, text));
  toasts.append(element);
  setTimeout(() => element.remove(), tone === 'ok' ? TOAST_MS : WARNING_TOAST_MS);
}

const closeButton = (onclick) => button(t('Close'), onclick, { kind: 'ghost', icon: 'close', iconOnly: true });

/** Closes the open drawer at once, if there is one. */
export let closeDrawer = () => {};

addEventListener('keydown', ({ key }) => key === 'Escape' && !document.querySelector(':modal, :popover-open') && closeDrawer());

/**
 * Opens a panel at the side of the page, and replaces any open one. It is modal only where it covers the whole page.
 * @param {Record<string, any>} options
 * @param {...unknown} children
 */
export function drawer({ title, subtitle, actions, onClose }, ...children) {
  closeDrawer();
  const close = () => {
    if (!element.isConnected) return;
    element.close();
    element.remove();
    dispatchEvent(new Event('drawer-closed'));
    onClose?.();
  };
  const element = h('dialog', { class: 'drawer', 'aria-labelledby': 'drawer-title', onclose: close },
    h('div', { class: 'dialog-header' },
      h('div', { class: 'grow' }, h('h2', { id: 'drawer-title', tabindex: -1, autofocus: true }, title), subtitle && h('p', { class: 'muted small' }, subtitle)),
      closeButton(close)),
    h('div', { class: 'dialog-body', tabindex: 0 }, children),
    actions && h('div', { class: 'dialog-footer' }, actions));
  closeDrawer = close;
  document.body.append(element);
  element.show();
  if (element.offsetWidth >= document.documentElement.clientWidth) {
    element.removeAttribute('open');
    element.showModal();
  }
  return element;
}

const checkboxes = (name, { label, choices, value }) => h('div', { class: 'field choices', role: 'group', 'aria-label': label }, h('span', {}, label),
  h('div', {}, choices.map((it) => h('label', {}, h('input', { type: 'checkbox', name, value: it, checked: value.includes(it) }), h('code', {}, it)))));

/** Returns the reason why a number input is out of its range, in the UI language instead of that of the browser. */
const rangeProblem = ({ validity, min, max }) => (validity.rangeOverflow || validity.rangeUnderflow) && t('Enter a number from {0} to {1}.', number(Number(min)), number(Number(max)));

/**
 * Opens a dialog that collects the inputs of an action and executes it.
 *
 * - With a `tone`, the `description` is a callout.
 * - `fields` maps names to the options of `field`. A field with `when(values)` appears only while that returns true,
 *   one with `hasOption(key, values)` offers only those of its `options`, and one with `half` shares its line with the next one.
 *   One with `choices` is a row of checkboxes, whose value is an array. `check(value)` returns the reason why a value is invalid, if it is.
 * - `command(values, execute)` returns the equivalent command line. `execute` is `--execute` once the user has seen the
 *   preview, and undefined otherwise.
 * - `preview(values)`, if given, renders what a destructive action would lose, which the user sees before confirming.
 * - `needsPreview(values)` returns whether these values make the action destructive.
 * - `destructive` marks an action that needs no separate preview step, and `details` describes it.
 * - `impact()`, if given, loads what such an action would lose when the dialog opens. The action runs only if that succeeds.
 * - `run(values, progress, closed)` executes the action, and may return the URL fragment of the next page.
 *   `progress(text)` shows a status, and returns false once the dialog is closed. The promise `closed` then resolves.
 * - `stopped()` returns the report of a `run` that has ended after the user closed the dialog, if it stops for that reason.
 * - `isValid(values)` returns whether the button is enabled.
 * - `changes(values)`, if given, returns the fields of an edit. While all are undefined, there is nothing to submit.
 * - `submit` and `dismiss` are the texts of the buttons, and `success` that of the toast afterwards. `onDone` replaces rendering the page again.
 *
 * @param {Record<string, any>} options
 */
export function formDialog({
  title, description, tone, details, impact, fields = {}, command, preview, needsPreview = () => Boolean(preview), destructive, submit = title, dismiss = t('Cancel'), success, run,
  isValid = () => true, changes, stopped, onDone = rerender,
}) {
  const controls = Object.entries(fields).map(([name, { when, hasOption, half, check, ...options }]) => {
    const element = options.choices ? checkboxes(name, options) : field(name, options);
    element.classList.toggle('half', Boolean(half));
    return { element, when, hasOption, check };
  });
  const [inputs, result, commandLine] = [h('fieldset', {}, controls.map((it) => it.element)), h('div', { class: 'stack', 'aria-live': 'polite' }), commandBox()];
  const impactBox = impact && h('div', { 'aria-live': 'polite' }, loading());
  const impactShown = impact?.().then((content) => fill(impactBox, h('div', { class: 'preview' }, content)));
  impactShown?.catch((error) => fill(impactBox, errorNotice(error)));
  const [cancelButton, submitButton] = [button(dismiss, () => dialog.close()), button(submit, null, { type: 'submit' })];
  const form = h('form', {},
    h('div', { class: 'dialog-header' }, h('h2', { id: 'dialog-title', class: 'grow' }, title), closeButton(() => dialog.close())),
    h('div', { class: 'dialog-body' }, description && (tone ? notice(description, tone) : h('p', { class: 'muted' }, description)), details, impactBox, controls.length > 0 && inputs, result, commandLine),
    h('div', { class: 'dialog-footer' }, cancelButton, submitButton));
  const dialog = h('dialog', { class: 'modal', 'aria-labelledby': 'dialog-title', onclose: () => dialog.remove() }, form);
  const closed = new Promise((resolve) => dialog.addEventListener('close', resolve));

  /** The last status of `run`, which stays visible if that fails. */
  let status;
  /** Whether the button executes the action, rather than previewing it. */
  let isReady = false;
  let values;
  const updateButton = () => {
    const isConfirmation = isReady && needsPreview(values);
    const isUnchanged = Boolean(changes) && Object.values(changes(values)).every((value) => value === undefined);
    commandLine.update(command(values, isConfirmation ? '--execute' : undefined));
    commandLine.hidden = isUnchanged;
    submitButton.disabled = isUnchanged || !isValid(values);
    submitButton.textContent = isReady ? submit : t('Preview');
    submitButton.className = `button primary${isConfirmation || destructive ? ' danger' : ''}`;
  };
  const onInput = () => {
    for (const { element, hasOption } of controls.filter((it) => it.hasOption)) {
      const select = element.querySelector('select');
      const current = Object.fromEntries(new FormData(form));
      for (const it of select.options) it.hidden = it.disabled = !hasOption(it.value, current);
      if (select.selectedOptions[0]?.disabled) select.value = [...select.options].find((it) => !it.disabled)?.value;
    }
    for (const { element, when } of controls.filter((it) => it.when)) {
      element.hidden = element.querySelector('[name]').disabled = !when(Object.fromEntries(new FormData(form)));
    }
    for (const { element, check } of controls) {
      const input = element.querySelector('[name]');
      input?.setCustomValidity(rangeProblem(input) || check?.(input.value) || '');
    }
    const data = new FormData(form);
    values = Object.fromEntries(data);
    for (const name of Object.keys(fields).filter((it) => fields[it].choices)) values[name] = data.getAll(name);
    isReady = !needsPreview(values);
    updateButton();
    fill(result);
  };
  const execute = async () => {
    await impactShown;
    const progress = (text) => {
      status = notice(text);
      fill(result, status);
      return dialog.open;
    };
    const next = await run(values, progress, closed);
    const wasOpen = dialog.open;
    dialog.close();
    if (wasOpen && success) toast(typeof success === 'function' ? success(values) : success);
    if (!wasOpen && stopped) toast(stopped(), 'warning');
    if (wasOpen && next && next !== location.hash) location.hash = next;
    else onDone();
  };
  form.addEventListener('input', onInput);
  // Some tools change a value without an input event. A change that is already known must not discard the preview.
  form.addEventListener('change', ({ target }) => target.type === 'checkbox' || target.value === values[target.name] || onInput());
  form.addEventListener('submit', async (event) => {
    event.preventDefault();
    const focused = document.activeElement;
    inputs.disabled = submitButton.disabled = true;
    try {
      if (isReady) {
        await execute();
      } else {
        fill(result, h('div', { class: 'preview' }, await preview(values)));
        isReady = true;
        updateButton();
      }
    } catch (error) {
      fill(result, status, errorNotice(error));
      if (!dialog.open) toast([status?.textContent, error.message].filter(Boolean).join(' · '), 'danger');
      // An action that can stop halfway has changed the page with its earlier steps.
      if (stopped && isReady) onDone();
    }
    inputs.disabled = submitButton.disabled = false;
    if (!dialog.open) return;
    focused.focus();
    result.scrollIntoView({ block: 'nearest' });
  });
  document.body.append(dialog);
  onInput();
  (inputs.querySelector('[name]:enabled') ?? (destructive ? cancelButton : submitButton)).autofocus = true;
  dialog.showModal();
}

/** Returns `value` if the user has changed it. An edit sends only these values, so that it undoes no concurrent change. */
export const ifChanged = (value, before) => (value === before ? undefined : value);

/** Returns the items of an input that separates them with commas. */
export const splitList = (text) => text.split(',').map((item) => item.trim()).filter(Boolean);

/** Opens a dialog that confirms a deletion by making the user type the name. `preview()` renders what the deletion loses. */
export function confirmDelete({ name, command, preview = async () => t('This cannot be undone.'), run, ...options }) {
  const [before, after] = t('Type {0} to confirm', '\n').split('\n');
  formDialog({
    ...options,
    impact: preview,
    destructive: true,
    fields: { name: { label: [before, h('code', { class: 'literal' }, name), after] } },
    isValid: (values) => values.name === name,
    command: () => command,
    run: (_, progress) => run(progress),
  });
}
