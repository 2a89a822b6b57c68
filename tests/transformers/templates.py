"""Chat templates: published ones, and one small template for each variable, filter, test and method that such templates use."""

from collections.abc import Iterator
from dataclasses import replace
from importlib.metadata import distribution
from pathlib import Path

from case import CHATS, EVERY_MESSAGE, Case, Request, chat
from variants import CONFIG, POCKET

# These print a message only if it is a list of parts, so transformers silently leaves out a plain text.
ONLY_PARTS = ("idefics2", "idefics3", "llava_next", "smolvlm")
# One template a line, which prints the expressions between the semicolons. `s` is the text of the last message.
EXPRESSIONS = r"""
tools is none ; documents is none ; tools is defined ; add_generation_prompt ; bos_token ; eos_token ; unk_token is defined
tools ; true ; false ; 1.0 ; 7 / 2 ; 7 // 2 ; -7 // 2 ; -7 % 3 ; 2 ** 10
[none, true, 1.5, 'a', "it's", 'é\n'] ; {'a': 1, 'b': ['"']} ; (1, 2) ; dict(messages[-1], content='a')
tools | string ; true | string ; ['a'] | string ; none ~ true ~ 1.0
tools is iterable ; s is iterable ; 1 is iterable ; nothing is iterable ; messages is iterable
s is sequence ; {} is sequence ; [] is sequence ; tools is sequence ; 1 is sequence ; nothing is sequence
true is number ; 1 is number ; true is integer ; 1.0 is float ; s is string ; messages[0] is mapping ; true is boolean
s is lower ; 'A1' is upper ; 'a1' is lower ; '1' is lower
s | trim ; s | trim(' a') ; tools | trim ; nothing | trim
s.strip() ; s.lstrip() ; s.rstrip() ; s.strip('\n ') ; s.strip(none)
[s.split(), s.split(' '), s.split(' ', 1), s.split(none, 1), s.split(none, 0), s.split(' ', -1)] | tojson ; s.split('\n')[-1]
[s.rsplit(' ', 1), s.rsplit(' '), s.rsplit(), s.rsplit(none, 2), ' '.split()] | tojson
[s.splitlines(), s.splitlines(true)] | tojson
[s.partition(' '), s.rpartition(' '), s.partition('#'), s.rpartition('#')] | tojson ; 'a b'.partition(' ')
s.removeprefix(' ') ; s.removesuffix('\n')
s.startswith(' ') ; s.startswith(('a', 'I')) ; s.endswith('\n') ; s.count('a') ; s.find('a') ; s.rfind('a')
s.index('a') ; s.rindex('a')
s.replace('a', 'b') ; s.replace(' ', '', 1) ; s | replace('a', 'b')
s | replace(' ', '', 1)
s.upper() ; s.lower() ; s | upper ; s | lower ; s | capitalize ; s.capitalize()
s | title
s.title()
s | length ; s[1:4] ; s[-3:] ; s[::-1] ; s[0] ; s | first ; s | last ; s | list | length ; s | reverse
s | e ; s | escape | e
s | indent ; s | indent(2, true) ; s | indent(width=1, blank=true)
(s | safe) ~ '<' ; s | tojson + '<'
s | tojson ; messages | tojson ; tools | tojson ; [1.0, 0.25, true] | tojson
messages | tojson(indent=2) ; {'b': 1, 'a': s} | tojson(sort_keys=true, ensure_ascii=true) ; [] | tojson(indent=0)
'%s: %d' | format(s, 3) ; '{} {}'.format(s, 1) ; '{a}'.format(a=s)
messages | map(attribute='role') | join(', ') ; messages | selectattr('role', 'equalto', 'user') | list | length
messages | join(', ', attribute='role')
[1, none, true] | join('-') ; ', '.join(['a', s])
messages | rejectattr('role', 'in', ['system']) | map(attribute='content') | map('trim') | join
messages | selectattr('tool_calls', 'undefined') | list | length ; messages | map(attribute='role') | unique | list
['b', 'A', 'a'] | sort ; [2, 1] | max ; [1, 2] | sum ; {'b': 1, 'A': 2} | dictsort ; {'a': 1} | items | list
messages[0].items() | list | tojson ; messages[0].keys() | list ; messages[0].get('name') ; messages[0].get('name', 'x')
'name' in messages[0] ; messages[0].name is defined ; messages[9] is defined ; 'a' in s ; 'a' not in nothing
nothing | default('x') ; tools | default('x') ; '' | default('x', true) ; nothing | length ; nothing | list
tools or 'x' ; s and 1 ; 'a' if tools ; not tools ; nothing == none ; tools == none
'3' | int + 1 ; 3.7 | int ; '1.5' | float ; -1 | abs
2.5 | round ; 3.14159 | round(2)
'ab' * 2 ; [1] + [2] ; range(3) | list ; range(5, 0, -2) | list ; dict(a=1) ; 1 < 2 < 3
'\u00e9\x41\t\'' ; "a" "b" ; '\d'
strftime_now('%Y') | length
"""

STATEMENTS = [
    "{% if tools is not none %}You may call tools. {% endif %}{% if documents is not none %}Documents. {% endif %}a",
    "a\n  {% if true %}\n  b\n  {% endif %}\n  {# comment #}\n  {{ 'c' }}\n  {%+ if true +%}\n d {%- endif -%} \n e\n\n",
    "{% set x = 1 %}{% for m in messages %}{% set x = x + 1 %}{{ x }}{% endfor %}{{ x }}",
    "{% set n = namespace(a=[]) %}{% for m in messages %}{% set n.a = n.a + [m.role] %}{% endfor %}{{ n.a }}",
    "{% for m in messages if m.role != 'system' %}{{ loop.index }}{{ loop.last }}{{ loop.revindex0 }}{% endfor %}",
    "{% for m in messages %}{{ loop.previtem is defined }}{{ loop.nextitem }}{{ loop.cycle('a', 'b') }}{% endfor %}",
    "{% for i in range(5) %}{% if i == 1 %}{% continue %}{% elif i == 3 %}{% break %}{% endif %}{{ i }}{% endfor %}",
    "{% for m in nothing %}a{% else %}b{% endfor %}{% for k, v in messages[0].items() %}{{ k }}={{ v }}{% endfor %}",
    "{% macro f(a, b='x') %}{{ a }}{{ b }}{{ bos_token }}{% endmacro %}{{ f(1) }}{{ f(1, b=none) | upper }}",
    "{% set text %} a {{ 1 }} {% endset %}{{ text | trim }}{% filter upper %}b{% endfilter %}{% set a, b = 1, 2 %}{{ b }}",
    "a{% generation %}\n{% set x = 1 %}b{% endgeneration %}\n{{ x }}{% raw %}{{ c }}{% endraw %}",
]

SAMPLES: list[Request] = [
    chat("system:S", 'user: It\'s a <b>"test"</b> & a/b-c mIXed 3rd\n\n  Zoë 北京 🙂\n'),
    chat("user:\x1c\u00a0a b\r\nc\rd\x0be\u2028f\\ \x7f\u200b\x1f"),
]


def case(name: str, template: bytes, requests: list[Request]) -> Case:
    files = {
        "config.json": {"model_type": "llama"},
        "tokenizer.json": POCKET.read_bytes(),
        CONFIG: {"bos_token": "<|begin|>", "eos_token": "<|end|>"},
        "chat_template.jinja": template,
    }
    return Case(name, files, requests)


def cases() -> Iterator[Case]:
    for line in EXPRESSIONS.strip().splitlines():
        printed = "|".join(f"{{{{ {expression} }}}}" for expression in line.split(" ; "))
        yield case(f"expression {line}", (EVERY_MESSAGE + "{% set s = messages[-1].content %}" + printed).encode(), SAMPLES)
    for template in STATEMENTS:
        yield case(f"statement {template!r}", (EVERY_MESSAGE + template).encode(), SAMPLES)
    published = sorted(Path(str(distribution("trl").locate_file("trl/chat_templates"))).glob("*.jinja"))
    assert len(published) > 100, "trl no longer has its chat templates there"
    for path in published:
        if not path.stem.endswith("_training"):
            refusal = "would not reach the model" if path.stem in ONLY_PARTS else None
            yield replace(case(f"template {path.stem}", path.read_bytes(), CHATS), refusal=refusal)
