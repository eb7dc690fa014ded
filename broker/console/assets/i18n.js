// Translation of UI texts. The English text is the lookup key, and `{0}` is a placeholder.

/** The UI language, `zh` or `en`: the user's saved choice, or else the browser's language. */
export const language = localStorage.getItem('language') ?? (navigator.language.startsWith('zh') ? 'zh' : 'en');

/** Only the Chinese UI loads the Chinese files. */
const [server, ...pages] = language === 'zh'
  ? await Promise.all(['zh-server', 'zh-access', 'zh-cluster', 'zh-messages', 'zh'].map((name) => import(`./${name}.js`)))
  : [];
const CHINESE = Object.assign({}, ...pages.map((file) => file.default));

export function setLanguage(chosen) {
  localStorage.setItem('language', chosen);
  location.reload();
}

/** Translates a text to the UI language and fills in its placeholders. */
export function t(english, ...values) {
  const text = (language === 'zh' && CHINESE[english]) || english;
  return text.replace(/\{(\d)\}/g, (_, index) => values[index]);
}

/**
 * Translates a text that the server wrote, such as an error or a diagnosis. An unknown text stays as it is.
 * @param {string} english
 * @returns {string}
 */
export function serverText(english) {
  return server && english ? server.toChinese(english) : english;
}
