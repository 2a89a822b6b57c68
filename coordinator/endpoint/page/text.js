// Draws the text of an answer, formatted or as it was written. Its characters become text nodes, never HTML.
import { element } from "./dom.js";
import { parseMarkdown } from "./markdown.js";

/** A link tells its target nothing about this page. */
const LINK = { target: "_blank", rel: "noopener noreferrer" };

const isFormatted = ({ tag, children }) => tag !== "p" || children.some((child, index) => child.tag || (index > 0 && child.start !== children[index - 1].end));

/** An answer's text, and the button that switches between its two forms. */
export class AnswerText {
  node = element("div", { className: "text" });
  button = element("button", { className: "quiet format", hidden: true, onclick: () => this.#switchForm() });
  #isMarkdown;
  #isPlain;
  #text = "";
  /** The `start`, `end` and `title` of each marked piece, in order. */
  #marks = [];
  /** The blocks that `node` shows. */
  #drawn = [];

  constructor(isMarkdown) {
    this.#isMarkdown = isMarkdown;
    this.#isPlain = !isMarkdown;
  }

  /** Adds streamed text. */
  append(text) {
    this.#text += text;
    this.#draw();
  }

  /** Replaces the text. A span with a title is marked. */
  show(spans) {
    const marks = [];
    let text = "";
    for (const span of spans) {
      if (span.title) marks.push({ start: text.length, end: text.length + span.text.length, title: span.title });
      text += span.text;
    }
    if (text !== this.#text || marks.length + this.#marks.length > 0) this.#drawn = [];
    this.#text = text;
    this.#marks = marks;
    this.#draw();
    // A mark on markup would be hidden with it.
    if (!this.#isPlain && !marks.every((mark) => mark.isShown)) this.#switchForm();
  }

  #switchForm() {
    this.#isPlain = !this.#isPlain;
    this.#drawn = [];
    this.#draw();
  }

  /** Keeps the first blocks as far as they are unchanged, and so the reader's selection in them. */
  #draw() {
    const whole = { start: 0, end: this.#text.length };
    const formatted = this.#isMarkdown ? parseMarkdown(this.#text) : [];
    const plain = this.#text ? [{ tag: "p", children: [whole], ...whole }] : [];
    const blocks = this.#isPlain ? plain : formatted;
    const isDrawn = (block, index) => ["tag", "start", "end"].every((key) => block[key] === this.#drawn[index]?.[key]);
    let kept = 0;
    while (kept < blocks.length && isDrawn(blocks[kept], kept)) kept++;
    for (const stale of [...this.node.children].slice(kept)) stale.remove();
    const upcomingMarks = [...this.#marks].reverse();
    for (const block of blocks.slice(kept)) this.#build(this.node, block, upcomingMarks);
    this.#drawn = blocks;
    this.button.hidden = !formatted.some(isFormatted) && this.#isPlain !== this.#isMarkdown;
    this.button.textContent = this.#isPlain ? "Formatted" : "Plain text";
  }

  #build(parent, { tag, children, className, href, start, end }, upcomingMarks) {
    if (!tag) return this.#addText(parent, { start, end }, upcomingMarks);
    const built = element(tag, { ...(className && { className }), ...(href && { href, ...LINK }) });
    for (const child of children) this.#build(built, child, upcomingMarks);
    parent.append(tag === "table" ? element("div", { className: "scrolling", tabIndex: 0, role: "group", ariaLabel: "Table" }, built) : built);
  }

  /** Pieces come in the order of the text, so `upcomingMarks` is a stack with the next mark on top. */
  #addText(parent, { start, end }, upcomingMarks) {
    for (let at = start; at < end; ) {
      while (upcomingMarks.at(-1)?.end <= at) upcomingMarks.pop();
      const mark = upcomingMarks.at(-1);
      const isMarked = mark?.start <= at;
      const until = Math.min(end, isMarked ? mark.end : (mark?.start ?? end));
      const piece = this.#text.slice(at, until);
      parent.append(isMarked ? element("mark", { title: mark.title }, piece) : piece);
      if (isMarked) mark.isShown = true;
      at = until;
    }
  }
}
