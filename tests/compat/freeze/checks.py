"""Turns each public item into lines of Rust that use it as a dependent crate could. A line is one self-contained item."""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, replace

from rustdoc import Api, Crate, Json, Key, is_hidden, tagged
from syntax import Generics, Syntax, UnnameableError, angled, names

# Stands for a function's name until the file is written and its functions are numbered.
NAME = "$name"
# Ends a line that is only a guess, because rustdoc does not say whether it is true. It is dropped if it does not compile.
GUESS = " // Send"
SDK = "obelysk_sdk_core"
STATIC = "'static"
# Begins a comment about something that is not frozen.
OMITTED = "// Not frozen: "
# Implementations are frozen for the workspace's traits and for those of these crates.
TRAIT_CRATES = {"core", "alloc", "std", "serde_core", "clap_builder"}
# Traits that are unstable, or that are not a deliberate part of the API.
IGNORED_TRAITS = {
    *("Drop", "Freeze", "RefUnwindSafe", "StructuralPartialEq", "TrivialClone", "Unpin", "UnsafeUnpin", "UnwindSafe"),
}


def function(generics: Generics, signature: str, body: str, qualifiers: str = "") -> str:
    return f"{qualifiers}fn {NAME}{generics.declared}{signature}{generics.where} {{ {body} }}"


def arguments(types: list[str]) -> str:
    return f"({', '.join(f'a{index}: {text}' for index, text in enumerate(types))})"


def qualifiers(header: Json) -> str:
    return "".join(f"{word} " for word in ("const", "async", "unsafe") if header[f"is_{word}"])


def or_omitted(subject: str, lines: Iterator[str]) -> Iterator[str]:
    try:
        yield from lines
    except UnnameableError as error:
        yield f"{OMITTED}{subject} mentions {error}, which is internal."


def call(syntax: Syntax, path: str, item: Json, outer: Generics) -> Iterator[str]:
    """A function with the released signature that passes its arguments on."""
    inputs = item["sig"]["inputs"]
    generics = outer + syntax.generics(item["generics"])
    types = [syntax.type(value) for _, value in inputs]
    returns = syntax.returns(item["sig"]["output"])
    receiver = inputs[0][1].get("borrowed_ref") if inputs and inputs[0][0] == "self" else None
    if receiver:
        # A method's result borrows from `self` by elision. A free function has to say so.
        lifetime = receiver["lifetime"] or "'this"
        borrowing = replace(syntax, elided=lifetime)
        if borrowing.returns(item["sig"]["output"]) != returns:
            returns = borrowing.returns(item["sig"]["output"])
            types[0] = borrowing.type(inputs[0][1])
            generics += Generics(() if receiver["lifetime"] else (lifetime,))
    explicit = angled(names(item["generics"], lifetimes=False))
    body = f"{path}{'::' if explicit else ''}{explicit}({', '.join(f'a{index}' for index in range(len(types)))})"
    header = item["header"]
    if header["is_unsafe"]:
        body = f"unsafe {{ {body} }}"
    yield function(generics, arguments(types) + returns, body + (".await" if header["is_async"] else ""), qualifiers(header))
    if header["is_async"]:
        yield function(generics, arguments(types), f"crate::is_send({body})") + GUESS


def member(syntax: Syntax, path: str, item: Json, outer: Generics) -> Iterator[str]:
    """Uses a function or constant, be it free, inherent or a trait's."""
    kind, content = tagged(item["inner"])
    if kind == "function":
        yield from call(syntax, path, content, outer)
    elif kind in ("constant", "assoc_const"):
        yield function(outer, "()" + replace(syntax, elided=STATIC).returns(content["type"]), path, "const ")
    elif kind == "static":
        yield function(outer, f"() -> *const {replace(syntax, elided=STATIC).type(content['type'])}", f"&raw const {path}")


@dataclass(frozen=True)
class Fields:
    """The public fields of a struct or variant. `complete` says that a dependent crate can write a literal."""

    form: str
    types: dict[str, Json]
    complete: bool

    @staticmethod
    def of(crate: Crate, item: Json) -> "Fields":
        form, content = tagged(tagged(item["inner"])[1]["kind"])
        if content is None:
            return Fields("unit", {}, "non_exhaustive" not in item["attrs"])
        ids = content if form == "tuple" else content["fields"]
        stripped = None in ids if form == "tuple" else content["has_stripped_fields"]
        fields = [crate.item(field) for field in ids if field is not None]
        types = {field["name"]: field["inner"]["struct_field"] for field in fields}
        return Fields(form, types, not stripped and "non_exhaustive" not in item["attrs"])

    def used(self, syntax: Syntax, path: str, generics: Generics) -> Iterator[str]:
        """A literal where there can be one; otherwise a pattern, and a read of each public field."""
        borrowed = f"(a0: &{syntax.self_type})"
        if self.complete:
            try:
                yield self.literal(syntax, path, generics)
                return
            except UnnameableError:
                yield function(generics, borrowed, f"if let {path} {{ {', '.join(f'{n}: _' for n in self.types)} }} = a0 {{}}")
        for name, value in self.types.items():
            try:
                body = f"if let {path} {{ {name}: field, .. }} = a0 {{ let _: *const {syntax.pointee(value)} = field; }}"
                yield function(generics, borrowed, body)
            except UnnameableError as error:
                yield f"{OMITTED}the type of {path}.{name} mentions {error}, which is internal."

    def literal(self, syntax: Syntax, path: str, generics: Generics) -> str:
        positional = ", ".join(f"a{index}" for index in range(len(self.types)))
        named = ", ".join(f"{name}: a{index}" for index, name in enumerate(self.types))
        fields = {"unit": "", "tuple": f"({positional})"}.get(self.form, f" {{ {named} }}")
        signature = arguments([syntax.type(value) for value in self.types.values()])
        return function(generics, f"{signature} -> {syntax.self_type}", path + fields)


def data_type(syntax: Syntax, path: str, item: Json) -> Iterator[str]:
    """Literals of a struct, or of every variant of an enum together with a match that has no wildcard."""
    kind, content = tagged(item["inner"])
    syntax = replace(syntax, self_type=path + angled(names(content["generics"])))
    generics = syntax.generics(content["generics"])
    if kind == "struct":
        yield from Fields.of(syntax.crate, item).used(syntax, path, generics)
        return
    variants = [syntax.crate.item(variant) for variant in content["variants"]]
    if "non_exhaustive" not in item["attrs"] and not content["has_stripped_variants"]:
        arms = " ".join(f"E::{variant['name']} {{ .. }} => ()," for variant in variants)
        yield function(generics, f"(a0: {syntax.self_type})", f"use {path} as E; match a0 {{ {arms} }}")
    for variant in variants:
        name = f"{path}::{variant['name']}"
        yield from or_omitted(name, Fields.of(syntax.crate, variant).used(syntax, name, generics))
        discriminant = variant["inner"]["variant"]["discriminant"]
        if discriminant and all(other["inner"]["variant"]["kind"] == "plain" for other in variants):
            yield f"const _: () = assert!({name} as i128 == {discriminant['value']});"


def same_type(generics: Generics, first: str, second: str) -> str:
    return function(generics, f"(a0: *mut *mut {first}) -> *mut *mut {second}", "a0")


def implementation(syntax: Syntax, path: str, trait: Json, with_provided: bool) -> str:
    """Implements a trait for a type about which only the released supertraits and bounds are known."""
    generics = syntax.generics(trait["generics"])
    bound = path + angled(names(trait["generics"]))
    type_params = ["Inner"]
    predicates = [f"Self: {syntax.bounds(trait['bounds'])}"] if trait["bounds"] else []
    members = []
    for item in map(syntax.crate.item, trait["items"]):
        kind, content = tagged(item["inner"])
        name = item["name"]
        if kind == "assoc_type" and content["generics"]["params"]:
            # A type parameter cannot stand for a generic associated type, so this one is borrowed from another implementor.
            own = syntax.generics(content["generics"])
            predicates.append(f"Inner: {bound}")
            members.append(f"type {name}{own.declared} = Inner::{name}{angled(names(content['generics']))}{own.where};")
        elif kind == "assoc_type":
            type_params.append(f"Own{name}")
            predicates.append(f"Own{name}: {syntax.bounds(content['bounds'])}")
            members.append(f"type {name} = Own{name};")
        elif kind == "assoc_const" and (with_provided or content["value"] is None):
            members.append(f"const {name}: {syntax.type(content['type'])} = panic!();")
        elif kind == "function" and (with_provided or not content["has_body"]):
            own = syntax.generics(content["generics"])
            inputs = ", ".join(f"{'self' if n == 'self' else '_'}: {syntax.type(t)}" for n, t in content["sig"]["inputs"])
            signature = f"{own.declared}({inputs}){syntax.returns(content['sig']['output'])}{own.where}"
            members.append(f"{qualifiers(content['header'])}fn {name}{signature} {{ loop {{}} }}")
    generics += Generics(tuple(type_params), tuple(predicates))
    own_type = f"Own{angled(type_params)}"
    header = f"{'unsafe ' if trait['is_unsafe'] else ''}impl{generics.declared} {bound} for {own_type}{generics.where}"
    return f"const _: () = {{ struct {own_type}({', '.join(type_params)}); {header} {{ {' '.join(members)} }} }};"


def trait_uses(syntax: Syntax, path: str, trait: Json) -> Iterator[str]:
    """Calls every member of a trait, relies on its bounds, and implements it."""
    caller = replace(syntax, self_type="This")
    bound = path + angled(names(trait["generics"]))
    generics = caller.generics(trait["generics"]) + Generics((f"This: {bound}",))
    items = [syntax.crate.item(item) for item in trait["items"]]
    for item in items:
        name = f"<This as {bound}>::{item['name']}"
        yield from or_omitted(name, member(caller, name, item, generics))
        associated = item["inner"].get("assoc_type")
        if associated and associated["bounds"]:
            signature = f"(a0: {name}{angled(names(associated['generics']))}) -> impl {caller.bounds(associated['bounds'])}"
            yield function(generics + caller.generics(associated["generics"]), signature, "a0")
    if trait["bounds"]:
        yield function(generics, f"(a0: This) -> impl {caller.bounds(trait['bounds'])}", "a0")
    if trait["is_dyn_compatible"] and not any("assoc_type" in item["inner"] for item in items):
        yield function(caller.generics(trait["generics"]), f"(a0: &dyn {bound})", "")
    # A trait that is implemented for every `T` cannot be implemented again.
    if not any("generic" in syntax.crate.item(other)["inner"]["impl"]["for"] for other in trait["implementations"]):
        yield from dict.fromkeys(implementation(syntax, path, trait, with_provided) for with_provided in (False, True))


def exported(api: Api, path: str, key: Key) -> Iterator[str]:
    """The uses of an item under its preferred path. Under another path, a type only has to stay the same type."""
    definition = api.definitions.get(key)
    if definition is None:
        return
    syntax = Syntax(api, definition.crate)
    kind, content = tagged(definition.item["inner"])
    if kind in ("struct", "enum", "type_alias"):
        own = angled(names(content["generics"]))
        generics = replace(syntax, self_type=path + own).generics(content["generics"])
        if path != api.preferred[key]:
            yield same_type(generics, path + own, api.preferred[key] + own)
        elif kind == "type_alias":
            yield same_type(generics, path + own, syntax.pointee(content["type"]))
        else:
            yield from data_type(syntax, path, definition.item)
    elif path == api.preferred[key]:
        yield from trait_uses(syntax, path, content) if kind == "trait" else member(syntax, path, definition.item, Generics())


def is_frozen_trait(api: Api, crate: Crate, trait: Json) -> bool:
    key = crate.key(trait["id"])
    if key is None:
        return False
    parts = key[1].split("::")
    return key in api.preferred or (parts[0] in TRAIT_CRATES and parts[-1] not in IGNORED_TRAITS)


def declared_bounds(syntax: Syntax, owner: Json) -> Generics:
    """The bounds in a type's definition, which rustdoc leaves out of its `Send` and `Sync` implementations."""
    definition = syntax.crate.item(owner["resolved_path"]["id"])
    generics = syntax.generics(tagged(definition["inner"])[1]["generics"])
    params = (param.replace(" + ?Sized", "") for param in generics.params if not param.startswith("const "))
    bounded = tuple(param for param in params if ": " in param and not param.endswith(": ?Sized"))
    return Generics((), bounded + generics.predicates)


def is_generic(item: Json) -> bool:
    """Whether a function has type or const parameters, including `impl Trait` arguments."""
    content = item["inner"].get("function")
    return bool(content) and any("lifetime" not in param["kind"] for param in content["generics"]["params"])


def implementations(api: Api, crate: Crate) -> Iterator[str]:
    """Calls every offered method, and requires of every offered type its traits, `Send` and `Sync` included."""
    traits: dict[tuple[str, Generics], set[str]] = defaultdict(set)
    for item in crate.json["index"].values():
        block = item["inner"].get("impl")
        if not block or block["blanket_impl"] or block["is_negative"]:
            continue
        owner_key = crate.key(block["for"]["resolved_path"]["id"]) if "resolved_path" in block["for"] else None
        # The SDK's implementations for foreign types, such as `From<Proof> for Vec<u8>`, count too.
        is_offered = owner_key in api.offered or (crate.name == SDK and owner_key not in api.definitions)
        if block["trait"] and not (is_offered and is_frozen_trait(api, crate, block["trait"])):
            continue
        header = Syntax(api, crate, elided="'own")
        try:
            owner = header.type(block["for"])
            syntax = Syntax(api, crate, self_type=owner)
            generics = syntax.generics(block["generics"]) + Generics(("'own",) if "'own" in owner else ())
            if block["is_synthetic"]:
                generics += declared_bounds(syntax, block["for"])
            members = [crate.item(member_id) for member_id in block["items"]]
            if block["trait"]:
                types = {m["name"]: m["inner"]["assoc_type"] for m in members if "assoc_type" in m["inner"]}
                equal = tuple(f"{name} = {syntax.type(t['type'])}" for name, t in types.items() if not t["generics"]["params"])
                bound = replace(syntax, elided="'argument").path(block["trait"], equal)
                traits[owner, generics + Generics(("'argument",) if "'argument" in bound else ())].add(bound)
                continue
        except UnnameableError:
            # An implementation for a private type, or with one, is no part of the API.
            continue
        for inherent in members:
            is_selected = is_offered or (owner_key, inherent["name"]) in api.single_methods
            if is_selected and inherent["visibility"] == "public" and not is_hidden(inherent):
                name = f"<{owner}>::{inherent['name']}"
                uses = list(or_omitted(name, member(syntax, name, inherent, generics)))
                yield from uses
                # A method whose signature cannot be written down must at least keep its name.
                # A generic one cannot be named without its type arguments.
                if any(use.startswith(OMITTED) for use in uses) and not is_generic(inherent):
                    yield function(generics, "()", f"let _ = {name};")
    for (owner, generics), bounds in traits.items():
        yield function(generics, f"(a0: Box<{owner}>) -> Box<impl ?Sized + {' + '.join(sorted(bounds))}>", "a0")


def of_crate(api: Api, crate: Crate) -> list[str]:
    """All lines for one crate, in an order that does not depend on rustdoc's ids."""
    modules: dict[str, set[str]] = defaultdict(set)
    lines: list[str] = []
    for path, key in api.exports[crate.name]:
        module, _, name = path.rpartition("::")
        modules[module].add(name)
        lines.extend(or_omitted(path, exported(api, path, key)))
    imports = [f"use {module}::{{{', '.join(f'{n} as _' for n in sorted(found))}}};" for module, found in sorted(modules.items())]
    return imports + lines + sorted(implementations(api, crate), key=lambda line: (line.rpartition("{")[2], line))
