// A job file as people write it.

/** `value` as YAML that reads back as the same value, but for what is `null` or empty in objects: that is left out. */
export function yaml(value) {
  return block(value, "").replace(/^\n/, "");
}

const EMPTY = [" null", " []", " {}"];

function block(value, indent) {
  if (Array.isArray(value)) {
    if (!value.length) return " []";
    return value.map((item) => `\n${indent}-${block(item, `${indent}  `).replace(/^\n\s*/, " ")}`).join("");
  }
  if (value !== null && typeof value === "object") {
    const entries = Object.entries(value).map(([key, item]) => [key, block(item, `${indent}  `)]);
    const said = entries.filter(([, text]) => !EMPTY.includes(text));
    return said.map(([key, text]) => `\n${indent}${plain(key)}:${text}`).join("") || " {}";
  }
  return inline(value, indent);
}

function inline(value, indent) {
  if (typeof value !== "string") return ` ${value}`;
  // Scripts are read best as they were written.
  if (/^\S.*\n/.test(value) && !/[^\n\x20-\x7e\xa0-\uffff]|[ \t]\n/.test(value)) {
    const ending = value.endsWith("\n") ? (value.endsWith("\n\n") ? "+" : "") : "-";
    return ` |${ending}\n${value.replace(/\n$/, "").split("\n").map((line) => line && indent + line).join("\n")}`;
  }
  return ` ${plain(value)}`;
}

/** Without quotes only where nothing else could be meant. */
function plain(text) {
  const isSafe = /^(?:[A-Za-z_/]|\.\.?\/)[\w ./+=@%-]*$/.test(text) && !text.endsWith(" ") && !/^(true|false|null|yes|no|on|off|y|n|\.inf|\.nan)$/i.test(text);
  return isSafe ? text : JSON.stringify(text);
}
