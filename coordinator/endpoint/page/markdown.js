// Parses the Markdown of an answer, in linear time. This file does not touch the document, so that tests can run it in Node.
//
// The result is a tree. An element has a `tag` and `children`, and a leaf has the `start` and `end` of a piece of the text.
// The reader must see all that was verified, so the leaves omit only markup and white space. Unlike CommonMark, this parser
// therefore keeps HTML, link definitions, addresses, a list's own numbers, a fence's language and a row's extra cells.

/** Deeper markup stays text. This bounds the recursion, and how often a character is read. */
const MAX_DEPTH = 6;

const FENCE = /^(\s*)(`{3,}(?=[^`]*$)|~{3,})/;
const HEADING = /^ {0,3}(#{1,6})[ \t]+(?=\S)/;
const RULE = /^(?:-{3,}|\*{3,}|_{3,}|(?:- ){2,}-|(?:\* ){2,}\*)$/;
const QUOTE = /^ {0,3}>(?: |\r?$)/;
const ITEM = /^([ \t]*)(?:[-*+]|(\d{1,9}[.)]))(?: |\t)/;
const COLUMN = /^(:?)-+(:?)$/;

/** An address has no invisible characters, and parentheses only in pairs. */
const ADDRESS_PART = /[^\s\p{C}<>()[\]"`]/u.source;
const ADDRESS = `https?://(?:${ADDRESS_PART}|\\(${ADDRESS_PART}*\\))+`;
/** A backslash stays before other characters than these, as in paths and formulas. */
const ESCAPE = /\\[*_`|~]/.source;
const INLINE = new RegExp(`${ESCAPE}|\`+|\\*+|_+|~+|\\[(?<label>[^[\\]]+)\\]\\((?<target>${ADDRESS})\\)|(?<address>${ADDRESS})`, "gu");
/** The runs that can mark emphasis. `__init__` is more often a name than bold text. */
const EMPHASIS = ["*", "**", "***", "_", "~~"];

const node = (tag, children, properties = {}) => ({ tag, children, ...properties });
const leaf = (start, end) => ({ start, end });

/** A part of one line, with its offset in the whole text. */
class Line {
  constructor(text, start) {
    this.text = text;
    this.start = start;
    this.end = start + text.length;
  }

  get isBlank() {
    return this.text.trim() === "";
  }

  get indent() {
    return this.text.length - this.text.trimStart().length;
  }

  slice(from, to) {
    return new Line(this.text.slice(from, to), this.start + from);
  }

  trim() {
    return this.slice(this.indent, this.text.trimEnd().length);
  }

  /** Removes up to this many characters of indentation. */
  outdent(width) {
    return this.slice(Math.min(width, this.indent));
  }
}

/** Returns the blocks of a text. Each also has the `start` and `end` of its lines. */
export function parseMarkdown(text) {
  let start = 0;
  const lines = text.split("\n").map((content) => {
    const line = new Line(content, start);
    start = line.end + 1;
    return line;
  });
  return parseBlocks(lines, 0);
}

function parseBlocks(lines, depth) {
  const blocks = [];
  for (let at = 0; at < lines.length; ) {
    if (lines[at].isBlank) {
      at++;
      continue;
    }
    const { block, next } = (readerAt(lines, at, depth) ?? readParagraph)(lines, at, depth);
    blocks.push({ ...block, start: lines[at].start, end: lines[next - 1].end });
    at = next;
  }
  return blocks;
}

/** Returns the function that reads the block at this line, unless it is a paragraph. A reader returns the `block` and the `next` line. */
function readerAt(lines, at, depth) {
  const { text } = lines[at];
  if (FENCE.test(text)) return readFence;
  if (HEADING.test(text)) return readHeading;
  if (RULE.test(text.trim())) return readRule;
  if (depth < MAX_DEPTH && QUOTE.test(text)) return readQuote;
  if (depth < MAX_DEPTH && ITEM.test(text)) return readList;
  return text.includes("|") && alignmentsOf(lines[at + 1])?.length === cellsOf(lines[at]).length ? readTable : undefined;
}

/** Returns the index of the first line, from this one on, that does not belong to a block. */
function skip(lines, from, belongs) {
  let at = from;
  while (at < lines.length && belongs(lines[at], at)) at++;
  return at;
}

/** Converts lines, and keeps the breaks between them. */
function joinLines(lines, convert) {
  return lines.flatMap((line, index) => [...convert(line), ...(index + 1 < lines.length ? [leaf(line.end, line.end + 1)] : [])]);
}

function readParagraph(lines, at, depth) {
  const next = skip(lines, at + 1, (line, index) => !line.isBlank && !readerAt(lines, index, depth));
  return { block: node("p", joinLines(lines.slice(at, next), parseInline)), next };
}

/** A fence that is still open, as in a stream, reaches to the end. */
function readFence(lines, at) {
  const [opening, indent, fence] = FENCE.exec(lines[at].text);
  const isClosing = (text) => text.length >= fence.length && text === fence[0].repeat(text.length);
  const end = skip(lines, at + 1, (line) => !isClosing(line.text.trim()));
  const code = joinLines(lines.slice(at + 1, end), (line) => [leaf(line.outdent(indent.length).start, line.end)]);
  const language = lines[at].slice(opening.length).trim();
  const caption = language.isBlank ? [] : [node("figcaption", [leaf(language.start, language.end)])];
  return { block: node("figure", [...caption, node("pre", [node("code", code)])]), next: Math.min(end + 1, lines.length) };
}

/** The page's own headings have the levels 1 and 2. */
function readHeading(lines, at) {
  const [opening, marks] = HEADING.exec(lines[at].text);
  return { block: node(`h${Math.min(marks.length + 2, 6)}`, parseInline(lines[at].slice(opening.length))), next: at + 1 };
}

function readRule(_, at) {
  return { block: node("hr", []), next: at + 1 };
}

function readQuote(lines, at, depth) {
  const next = skip(lines, at, (line) => QUOTE.test(line.text));
  const quoted = lines.slice(at, next).map((line) => line.slice(QUOTE.exec(line.text)[0].length));
  return { block: node("blockquote", parseBlocks(quoted, depth + 1)), next };
}

/** Any line that is indented further than an item's marker belongs to it, because models often indent less than CommonMark asks. */
function readList(lines, at, depth) {
  const tagOf = ({ text }) => {
    const item = !RULE.test(text.trim()) && ITEM.exec(text);
    return item && (item[2] ? "ol" : "ul");
  };
  const tag = tagOf(lines[at]);
  const items = [];
  let next = at;
  while (next < lines.length && tagOf(lines[next]) === tag) {
    const first = lines[next];
    const [opening, indent, number] = ITEM.exec(first.text);
    const end = skip(lines, next + 1, (line) => line.isBlank || line.indent > indent.length);
    const rest = lines.slice(next + 1, end);
    const width = Math.min(opening.length, rest.find((line) => !line.isBlank)?.indent ?? 0);
    const content = parseBlocks([first.slice(opening.length), ...rest.map((line) => line.outdent(width))], depth + 1);
    const marker = number ? [leaf(first.start + indent.length, first.start + opening.length)] : [];
    items.push(node("li", [node("span", marker, { className: "marker" }), node("div", content)]));
    next = end;
  }
  return { block: node(tag, items), next };
}

function readTable(lines, at, depth) {
  const alignments = alignmentsOf(lines[at + 1]);
  const row = (line, tag) => node("tr", cellsOf(line).map((cell, index) => node(tag, parseInline(cell), { className: alignments[index] ?? "" })));
  const next = skip(lines, at + 2, (line, index) => line.text.includes("|") && [undefined, readTable].includes(readerAt(lines, index, depth)));
  const body = lines.slice(at + 2, next).map((line) => row(line, "td"));
  return { block: node("table", [node("thead", [row(lines[at], "th")]), node("tbody", body)]), next };
}

/** Returns the alignment of each column, if this is the line below a table's head. */
function alignmentsOf(line) {
  const columns = line?.text.includes("|") && cellsOf(line).map((cell) => COLUMN.exec(cell.text));
  if (!columns || !columns.every(Boolean)) return undefined;
  return columns.map(([, left, right]) => (right ? (left ? "center" : "right") : ""));
}

/** Splits a row at the bars that are neither escaped nor in code. */
function cellsOf(line) {
  const cells = [];
  let from = 0;
  for (const { 0: token, index } of line.text.matchAll(/\\\||`[^`]*`|\|/g)) {
    if (token !== "|") continue;
    cells.push(line.slice(from, index).trim());
    from = index + 1;
  }
  cells.push(line.slice(from).trim());
  // The outer bars are optional.
  if (cells.length > 1 && cells.at(-1).isBlank) cells.pop();
  if (cells.length > 1 && cells[0].isBlank) cells.shift();
  return cells;
}

/** Parses the code, emphasis and links in one line. */
function parseInline(line, { isLabel = false } = {}) {
  const { text, start } = line;
  const nodes = [];
  const openers = [];
  const closingBackticks = pairBackticks(text);
  const tokens = new RegExp(INLINE);
  let done = 0;
  for (let token; (token = tokens.exec(text)); ) {
    const { 0: run, index, groups } = token;
    const end = tokens.lastIndex;
    nodes.push(leaf(start + done, start + index));
    // A token stays text, unless a branch moves `done` beyond it.
    done = index;
    if (run[0] === "\\") {
      done++;
    } else if (run[0] === "`" && closingBackticks.has(index)) {
      const closing = closingBackticks.get(index);
      nodes.push(node("code", [leaf(start + end, start + closing)]));
      done = closing + run.length;
    } else if (groups.target && isPlainAddress(groups.target)) {
      const label = parseInline(line.slice(index + 1, index + 1 + groups.label.length), { isLabel: true });
      const address = node("span", [leaf(start + end - groups.target.length - 2, start + end)], { className: "address target" });
      nodes.push(node("a", [...label, address], { href: groups.target }));
      done = end;
    } else if (groups.address && !isLabel) {
      const href = withoutFinalPunctuation(groups.address);
      done = index + href.length;
      const address = leaf(start + index, start + done);
      nodes.push(isPlainAddress(href) ? node("a", [node("span", [address], { className: "address" })], { href }) : address);
      tokens.lastIndex = done;
    } else if (EMPHASIS.includes(run)) {
      addDelimiter({ nodes, openers }, line.slice(index, end), sidesOf(text, index, end));
      done = end;
    }
    tokens.lastIndex = Math.max(tokens.lastIndex, done);
  }
  nodes.push(leaf(start + done, line.end));
  return nodes;
}

/** Maps the offset of each run of backticks to that of the next run of the same length. */
function pairBackticks(text) {
  const latestByLength = new Map();
  const pairs = new Map();
  for (const { 0: run, index } of text.matchAll(/`+/g)) {
    if (latestByLength.has(run.length)) pairs.set(latestByLength.get(run.length), index);
    latestByLength.set(run.length, index);
  }
  return pairs;
}

/** Returns whether an address leads to the host that it spells: without a user name, look-alike letters or a disguised number. */
function isPlainAddress(address) {
  const origin = /^https?:\/\/[a-z\d.:-]+(?=[/?#]|$)/.exec(address)?.[0];
  try {
    return new URL(origin).origin === origin;
  } catch {
    return false;
  }
}

function withoutFinalPunctuation(address) {
  let end = address.length;
  while (".,;:!?'*_~".includes(address[end - 1])) end--;
  return address.slice(0, end);
}

/** Emphasis neither begins nor ends within a word, a formula or a path. Otherwise `2*3*4` would read 234. */
function sidesOf(text, start, end) {
  const before = text[start - 1] ?? " ";
  const after = text[end] ?? " ";
  return { canOpen: /\S/.test(after) && !/[A-Za-z\d)\]/]/.test(before), canClose: /\S/.test(before) && !/[A-Za-z\d]/.test(after) };
}

/** Closes emphasis with a run of delimiters. What is left of the run stays text, from which a later run may take delimiters. */
function addDelimiter({ nodes, openers }, run, { canOpen, canClose }) {
  const [character] = run.text;
  const rest = leaf(run.start, run.end);
  const length = ({ start, end }) => end - start;
  while (canClose && length(rest) > 0) {
    const position = openers.findLastIndex((opener) => opener.character === character);
    if (position < 0) break;
    const opener = nodes[openers[position].index];
    const used = Math.min(2, length(opener), length(rest));
    const tag = character === "~" ? "s" : ["em", "strong"][used - 1];
    nodes.push(node(tag, nodes.splice(openers[position].index + 1)));
    opener.end -= used;
    rest.start += used;
    openers.length = length(opener) > 0 ? position + 1 : position;
  }
  if (canOpen && length(rest) > 0 && openers.length < MAX_DEPTH) openers.push({ character, index: nodes.length });
  nodes.push(rest);
}
