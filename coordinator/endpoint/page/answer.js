// Draws a question with its answer, and the badge that shows a verdict.
import { element } from "./dom.js";
import { AnswerText } from "./text.js";

/** A verdict's label, which opens to its details. */
export class Badge {
  #label = element("span", { role: "status" });
  #model = element("bdi", { className: "model" });
  #details = element("div");
  node = element("details", {}, element("summary", {}, this.#label, this.#model), this.#details);

  /** Shows a verdict, followed by some buttons. The elements stay, and so does the keyboard focus. */
  show({ tone, label, summary, facts, model = "" }, ...buttons) {
    this.node.className = `badge ${tone}`;
    this.#label.textContent = label;
    Object.assign(this.#model, { textContent: model, hidden: !model });
    const rows = facts.flatMap(({ name, value }) => [element("dt", {}, name), element("dd", {}, value)]);
    this.#details.replaceChildren(element("p", {}, summary), element("dl", { hidden: rows.length === 0 }, ...rows), ...buttons);
  }
}

/** A question and its answer. */
export class Exchange {
  #text;
  #note = element("p", { className: "note", hidden: true });
  #reasoningLabel = element("summary");
  #reasoningText = element("p");
  #reasoning = element("details", { className: "reasoning", hidden: true, open: true }, this.#reasoningLabel, this.#reasoningText);
  #hasAnswer = false;

  constructor(question, { isMarkdown = false } = {}) {
    this.#text = new AnswerText(isMarkdown);
    this.text = this.#text.node;
    this.reply = element("div", { className: "reply" }, this.#reasoning, this.text, this.#note, this.#text.button);
    this.node = element("article", { className: "turn" }, element("p", { className: "question", hidden: !question }, question), this.reply);
  }

  /** Adds streamed text. The reasoning folds away when the answer begins. */
  append(reasoning, text) {
    if (reasoning) this.#reasoningText.append(reasoning);
    if (reasoning.trim()) this.#reasoning.hidden = false;
    if (text) this.#text.append(text);
    if (text.trim() && !this.#hasAnswer) {
      this.#hasAnswer = true;
      this.#reasoning.open = false;
    }
    this.#reasoningLabel.textContent = this.#hasAnswer ? "Reasoning" : "Thinking …";
  }

  /** Shows the answer. A span with a title is marked. */
  show(spans, note) {
    this.#text.show(spans);
    this.#reasoningLabel.textContent = "Reasoning";
    this.#note.textContent = note ?? "";
    this.#note.hidden = !note;
  }
}
