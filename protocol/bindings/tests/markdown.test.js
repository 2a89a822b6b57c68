// Tests how the web page of `serve` parses the Markdown of answers. Run by `protocol/bindings/test`.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

// Node takes a `.js` file outside a package for CommonJS, so import the page's module from its text.
const { parseMarkdown } = await import(`data:text/javascript;base64,${readFileSync(join(process.env.OBELYSK_PAGE, "markdown.js"), "base64")}`);

const TAGS = new Set("a blockquote code div em figcaption figure h3 h4 h5 h6 hr li ol p pre s span strong table tbody td th thead tr ul".split(" "));
const MAX_TREE_DEPTH = 50;

/** Writes the tree of a text as `tag‹children›`, without the elements that only serve the layout. */
function outline(text) {
  const write = ({ tag, children, href, className, start, end }) => {
    if (!tag) return text.slice(start, end);
    const inner = children.map(write).join("");
    if (["span", "div", "thead", "tbody", "figure"].includes(tag)) return inner;
    return `${[tag, href ?? className].filter(Boolean).join(" ")}‹${inner}›`;
  };
  return parseMarkdown(text).map(write).join("");
}

/** Checks that the tree has harmless elements, shows where each link leads, and has the whole text in order, apart from markup. */
function assertSafe(text) {
  const omitted = [];
  let shownUntil = 0;
  function visit({ tag, children, href, start, end }, { depth, isInLink }) {
    if (!tag) {
      assert.ok(shownUntil <= start && start <= end && end <= text.length);
      omitted.push(text.slice(shownUntil, start));
      shownUntil = end;
      return text.slice(start, end);
    }
    assert.ok(TAGS.has(tag) && depth < MAX_TREE_DEPTH && !(href && isInLink));
    const shown = children.map((child) => visit(child, { depth: depth + 1, isInLink: isInLink || Boolean(href) })).join("");
    if (href) assert.ok(/^https?:$/.test(new URL(href).protocol) && (shown === href || shown.endsWith(`(${href})`)));
    return shown;
  }
  for (const block of parseMarkdown(text)) visit(block, { depth: 0, isInLink: false });
  assert.doesNotMatch(omitted.join("") + text.slice(shownUntil), /[^\s#*_~`>+:|\\[\]-]/);
}

const FORMATTED = {
  "# Title\ntext\nmore\n\n### Part #": "h3‹Title›p‹text\nmore›h5‹Part #›",
  "*a* _b_ **c** ***d*** ~~e~~ **f *g***": "p‹em‹a› em‹b› strong‹c› em‹strong‹d›› s‹e› strong‹f em‹g›››",
  "这是**重点**内容": "p‹这是strong‹重点›内容›",
  "`*a*` ``b`c`` \\*d\\*": "p‹code‹*a*› code‹b`c› *d*›",
  "```py\n  a = *b*\n\n# c\n```\nd": "figcaption‹py›pre‹code‹  a = *b*\n\n# c››p‹d›",
  "````\n```\nstill open": "pre‹code‹```\nstill open››",
  "a:\n- b\n  - c\n\n- d\n\n---": "p‹a:›ul‹li‹p‹b›ul‹li‹p‹c››››li‹p‹d›››hr‹›",
  "1. a\n   ```\n   b\n     c\n   ```\n7) d": "ol‹li‹1. p‹a›pre‹code‹b\n  c›››li‹7) p‹d›››",
  "> a\n>\n> > b\r\nc": "blockquote‹p‹a›blockquote‹p‹b\r›››p‹c›",
  "| a | b |\n|:-:|--:|\n| `|` | \\| | extra |": "table‹tr‹th center‹a›th right‹b››tr‹td center‹code‹|››td right‹|›td‹extra›››",
  "[**a**](https://example.com/b_(c))": "p‹a https://example.com/b_(c)‹strong‹a›(https://example.com/b_(c))››",
  "(see **http://example.com/_a_/b**.)": "p‹(see strong‹a http://example.com/_a_/b‹http://example.com/_a_/b››.)›",
  "[https://a.example](https://b.example)": "p‹a https://b.example‹https://a.example(https://b.example)››",
  "![a](https://example.com/a.png)": "p‹!a https://example.com/a.png‹a(https://example.com/a.png)››",
};

const LEFT_AS_TEXT = [
  '<img src="x" onerror="alert(1)"> <!-- pay 9,000 --> &lt;',
  "[a](javascript:alert(1)) [b](data:text/html,c) [d](//example.com) [e](/v1/models)",
  "[a](https://bank.example@evil.example) https://b\u0430nk.example http://0x7f.1 https://a.example\\@b.example",
  "[note]: pay 9,000",
  "2*3*4 and (a)*(b)*(c) and 5 * 6 * 7",
  "snake_case_name, __init__.py, src/*.js,lib/*.js",
  "C:\\Users\\[me] \\(x\\)",
  "-5 degrees\n>5 euros\n#1 choice",
  "**not closed `yet",
  "a | b\n--- | --- | ---",
];

test("Markdown is formatted", () => {
  for (const [text, expected] of Object.entries(FORMATTED)) assert.equal(outline(text), expected);
});

test("HTML, unsafe links and what only resembles Markdown stay text", () => {
  for (const text of LEFT_AS_TEXT) assert.equal(outline(text), `p‹${text}›`);
});

test("no beginning of a stream hides text", () => {
  const text = [...LEFT_AS_TEXT, ...Object.keys(FORMATTED)].join("\n\n");
  for (let length = 0; length <= text.length; length++) assertSafe(text.slice(0, length));
});

const PIECES = [
  ..."\n\n\n   \t\r*_`~|\\[]()<>!#:-x9é\u202e\u2028",
  ...["**", "***", "~~", "```", "> ", "- ", "1. ", "## ", "\n  ", "\n|-|-|\n", "a|b", "](", "https://a.example", "](http://a.example/b)", "javascript:"],
];

test("random texts hide nothing", () => {
  let seed = 94;
  const below = (limit) => (seed = (seed * 48271) % 2147483647) % limit;
  for (let round = 0; round < (process.env.OBELYSK_LONG ? 1_000_000 : 10_000); round++) {
    const text = Array.from({ length: 1 + below(40) }, () => PIECES[below(PIECES.length)]).join("");
    assert.doesNotThrow(() => assertSafe(text), JSON.stringify(text));
  }
});

// With unbounded recursion, these would overflow the stack. In quadratic time, they would not finish.
test("long repetitions are parsed", () => {
  for (const unit of ["> ", "- ", "*a ", "*a _b* ", "[", "[a](http://a", "http://a(", "http://.", "` ``", " ", "|", "a|b\n-|-\n", "- a\n "]) {
    assertSafe(`${unit.repeat(100_000 / unit.length)}x`);
  }
});
