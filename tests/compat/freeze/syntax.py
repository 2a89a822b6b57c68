"""Writes rustdoc's types, bounds and generics as Rust source that compiles in another crate."""

from dataclasses import dataclass, replace

from rustdoc import Api, Crate, Json, tagged

# Rustdoc names a foreign item by where it is defined. These prefixes lead through private modules; the first match is replaced.
PUBLIC_PREFIXES = {
    "alloc::collections::btree::map::": "std::collections::",
    "alloc::collections::btree::set::": "std::collections::",
    "core::future::future::": "std::future::",
    "core::iter::traits::collect::": "std::iter::",
    "core::iter::traits::iterator::": "std::iter::",
    "core::iter::traits::exact_size::": "std::iter::",
    "core::iter::traits::double_ended::": "std::iter::",
    "core::iter::traits::accum::": "std::iter::",
    "core::net::socket_addr::": "std::net::",
    "core::net::ip_addr::": "std::net::",
    "core::num::nonzero::": "std::num::",
    "core::ops::arith::": "std::ops::",
    "core::ops::bit::": "std::ops::",
    "core::ops::deref::": "std::ops::",
    "core::ops::function::": "std::ops::",
    "core::ops::index::": "std::ops::",
    "core::ops::range::": "std::ops::",
    "core::str::traits::": "std::str::",
    "std::io::error::": "std::io::",
    "std::sync::poison::mutex::": "std::sync::",
    "cudarc::driver::safe::core::": "cudarc::driver::",
    "quinn::connection::": "quinn::",
    "quinn::endpoint::": "quinn::",
    "quinn::recv_stream::": "quinn::",
    "quinn::send_stream::": "quinn::",
    "quinn_proto::connection::": "quinn::",
    "quinn_proto::varint::": "quinn::",
    "raft_proto::protos::": "raft::",
    "rayon::iter::enumerate::": "rayon::iter::",
    "rayon::iter::len::": "rayon::iter::",
    "rayon::iter::map::": "rayon::iter::",
    "rayon::iter::map_with::": "rayon::iter::",
    "rayon::iter::take::": "rayon::iter::",
    "rayon::iter::zip::": "rayon::iter::",
    "rayon::slice::chunks::": "rayon::slice::",
    "rcgen::key_pair::": "rcgen::",
    "rustls::crypto::signer::": "rustls::sign::",
    "rustls::server::server_conn::": "rustls::server::",
    "rustls_pki_types::": "rustls::pki_types::",
    "starknet_rust_core::types::codegen::": "starknet_rust_core::types::",
    "tokio::io::async_read::": "tokio::io::",
    "tokio::io::async_write::": "tokio::io::",
    "toml::de::error::": "toml::de::",
    "serde_core::": "serde::",
    "clap_builder::derive::": "clap::",
    "alloc::": "std::",
    "core::": "std::",
}
PRELUDE = {
    *("std::boxed::Box", "std::option::Option", "std::result::Result", "std::string::String", "std::vec::Vec"),
    *("std::clone::Clone", "std::default::Default", "std::convert::From", "std::iter::Iterator", "std::ops::Fn"),
    *("std::cmp::Eq", "std::cmp::Ord", "std::cmp::PartialEq", "std::cmp::PartialOrd"),
    *("std::marker::Copy", "std::marker::Send", "std::marker::Sized", "std::marker::Sync"),
}


class UnnameableError(Exception):
    """A type or trait has no frozen path, so the consumer must not write it down."""


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


def parameters(generics: Json) -> list[Json]:
    """The parameters that the source declares: `impl Trait` arguments and `'_` are not among them."""
    return [p for p in generics["params"] if p["name"] != "'_" and not p["kind"].get("type", {}).get("is_synthetic")]


def names(generics: Json, lifetimes: bool = True) -> list[str]:
    return [p["name"] for p in parameters(generics) if lifetimes or "lifetime" not in p["kind"]]


@dataclass(frozen=True)
class Generics:
    """Generic parameters with their bounds, and the predicates of a `where` clause."""

    params: tuple[str, ...] = ()
    predicates: tuple[str, ...] = ()

    def __add__(self, other: "Generics") -> "Generics":
        return Generics(self.params + other.params, self.predicates + other.predicates)

    @property
    def declared(self) -> str:
        return angled(sorted(self.params, key=lambda param: not param.startswith("'")))

    @property
    def where(self) -> str:
        return f" where {', '.join(self.predicates)}" if self.predicates else ""


@dataclass(frozen=True)
class Syntax:
    """Writes the types of one crate. `self_type` replaces `Self`, and `elided` replaces lifetimes that were left out."""

    api: Api
    crate: Crate
    self_type: str = "Self"
    elided: str | None = None

    def name(self, item_id: int) -> str:
        key = self.crate.key(item_id)
        if key in self.api.preferred:
            return self.api.preferred[key]
        if key is None or key[1].split("::")[0] in self.api.exports:
            raise UnnameableError(key[1] if key else "a private item")
        prefix = next((prefix for prefix in PUBLIC_PREFIXES if key[1].startswith(prefix)), "")
        path = PUBLIC_PREFIXES.get(prefix, "") + key[1].removeprefix(prefix)
        return path.rpartition("::")[2] if path in PRELUDE else path

    def path(self, path: Json, constraints: tuple[str, ...] = ()) -> str:
        return self.name(path["id"]) + self.arguments(path["args"], constraints)

    def lifetime(self, name: str) -> str:
        return self.elided if name == "'_" and self.elided else name

    def arguments(self, arguments: Json, constraints: tuple[str, ...] = ()) -> str:
        if arguments is None:
            return angled([*constraints])
        kind, content = tagged(arguments)
        if kind == "parenthesized":
            return self.call(content["inputs"], content["output"])
        return angled([*map(self.argument, content["args"]), *map(self.constraint, content["constraints"]), *constraints])

    def call(self, inputs: list[Json], output: Json) -> str:
        """The `(A) -> B` of a closure or function pointer, in which lifetimes have their own elision scope."""
        inner = replace(self, elided=None)
        return f"({', '.join(map(inner.type, inputs))}){inner.returns(output)}"

    def returns(self, output: Json) -> str:
        return f" -> {self.type(output)}" if output else ""

    def argument(self, argument: Json) -> str:
        kind, content = tagged(argument)
        if kind == "lifetime":
            return self.lifetime(content)
        return self.type(content) if kind == "type" else self.constant(content["value"] or content["expr"])

    def constant(self, expression: str) -> str:
        """A number, a const parameter, or a public constant, which rustdoc gives by its bare name."""
        paths = [path for (kind, at), path in self.api.preferred.items() if kind == "constant" and at.endswith(f"::{expression}")]
        own = [path for path in paths if path.startswith(f"{self.crate.name}::")]
        return f"{{ {(own or paths)[0]} }}" if paths and len(expression) > 1 else expression

    def constraint(self, constraint: Json) -> str:
        kind, content = tagged(constraint["binding"])
        name: str = constraint["name"] + self.arguments(constraint["args"])
        return f"{name} = {self.type(content['type'])}" if kind == "equality" else f"{name}: {self.bounds(content)}"

    def pointee(self, pointee: Json) -> str:
        text = self.type(pointee)
        return f"({text})" if text.startswith(("dyn ", "impl ")) and " + " in text else text

    def type(self, value: Json) -> str:
        kind, content = tagged(value)
        match kind:
            case "resolved_path":
                return self.path(content)
            case "generic":
                return self.self_type if content == "Self" else str(content)
            case "primitive":
                return "!" if content == "never" else str(content)
            case "tuple":
                return f"({', '.join(map(self.type, content))}{',' if len(content) == 1 else ''})"
            case "slice":
                return f"[{self.type(content)}]"
            case "array":
                return f"[{self.type(content['type'])}; {content['len']}]"
            case "borrowed_ref":
                lifetime = self.lifetime(content["lifetime"] or "'_")
                lifetime = "" if lifetime == "'_" else f"{lifetime} "
                return f"&{lifetime}{'mut ' if content['is_mutable'] else ''}{self.pointee(content['type'])}"
            case "raw_pointer":
                return f"*{'mut' if content['is_mutable'] else 'const'} {self.pointee(content['type'])}"
            case "impl_trait":
                return f"impl {self.bounds(content)}"
            case "dyn_trait":
                lifetimes = [self.lifetime(content["lifetime"])] if content["lifetime"] else []
                return "dyn " + " + ".join([self.binder(t) + self.path(t["trait"]) for t in content["traits"]] + lifetimes)
            case "function_pointer":
                call = self.call([value for _, value in content["sig"]["inputs"]], content["sig"]["output"])
                return f"{self.binder(content)}{'unsafe ' if content['header']['is_unsafe'] else ''}fn{call}"
            case "qualified_path":
                return self.projection(content)
        raise SystemExit(f"this program cannot write types of kind {kind} yet: add it to syntax.py")

    def projection(self, path: Json) -> str:
        owner = self.type(path["self_type"])
        name = path["name"] + self.arguments(path["args"])
        # Rustdoc leaves the trait's name empty where the source says `T::Item`.
        if not path["trait"] or (not path["trait"]["path"] and owner.isidentifier()):
            return f"{owner}::{name}"
        return f"<{owner} as {self.path(path['trait'])}>::{name}"

    def binder(self, owner: Json) -> str:
        lifetimes = [param["name"] for param in owner["generic_params"] if param["name"] != "'_"]
        return f"for{angled(lifetimes)} " if lifetimes else ""

    def bound(self, bound: Json) -> str:
        kind, content = tagged(bound)
        if kind == "outlives":
            return self.lifetime(content)
        if kind == "use":
            return f"use<{', '.join(self.lifetime(tagged(captured)[1]) for captured in content)}>"
        return self.binder(content) + ("?" if content["modifier"] == "maybe" else "") + self.path(content["trait"])

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(map(self.bound, bounds))

    def parameter(self, param: Json) -> str:
        kind, content = tagged(param["kind"])
        if kind == "const":
            return f"const {param['name']}: {self.type(content['type'])}"
        bounds = " + ".join(content["outlives"]) if kind == "lifetime" else self.bounds(content["bounds"])
        return f"{param['name']}: {bounds}" if bounds else str(param["name"])

    def predicate(self, predicate: Json) -> str:
        kind, content = tagged(predicate)
        if kind == "lifetime_predicate":
            return f"{content['lifetime']}: {' + '.join(content['outlives'])}"
        return f"{self.binder(content)}{self.type(content['type'])}: {self.bounds(content['bounds'])}"

    def generics(self, generics: Json) -> Generics:
        params = tuple(map(self.parameter, parameters(generics)))
        return Generics(params, tuple(map(self.predicate, generics["where_predicates"])))
