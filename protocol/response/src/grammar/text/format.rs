//! Defines each known `format` by a pattern.

/// RFC 3339 without the year 0 and leap seconds, which common parsers refuse.
const DATE: &str = concat!(
    r"(?!0000)(\d{4}-((0[1-9]|1[0-2])-(0[1-9]|1\d|2[0-8])|(0[13-9]|1[0-2])-(29|30)|(0[13578]|1[02])-31)",
    r"|(\d\d(0[48]|[2468][048]|[13579][26])|([02468][048]|[13579][26])00)-02-29)",
);
const TIME: &str = r"([01]\d|2[0-3]):[0-5]\d:[0-5]\d(\.\d+)?([Zz]|[+-]([01]\d|2[0-3]):[0-5]\d)";
const DURATION_DATE: &str = r"(\d+D|\d+M(\d+D)?|\d+Y(\d+M(\d+D)?)?)";
const DURATION_TIME: &str = r"T(\d+S|\d+M(\d+S)?|\d+H(\d+M(\d+S)?)?)";
const HEX: &str = "[0-9A-Fa-f]";
const OCTET: &str = r"(25[0-5]|2[0-4]\d|1\d\d|[1-9]?\d)";
const ATOM: &str = r"[\w!#$%&'*+/=?^`{|}~-]+";
const QUOTED: &str = r#""([ !#-\[\]-~]|\\[ -~])*""#;
const POINTER: &str = "(/([^~/]|~[01])*)*";
/// What RFC 3987 adds to the unreserved characters, in the first three planes.
const INTERNATIONAL: &str =
    r"\xa0-\ud7ff\uf900-\ufdcf\ufdf0-\uffef\u{10000}-\u{1fffd}\u{20000}-\u{2fffd}";
/// RFC 1035's limit on a name.
const MAX_HOSTNAME_LENGTH: u32 = 253;

fn ipv4() -> String {
    format!(r"{OCTET}(\.{OCTET}){{3}}")
}

/// RFC 3986, section 3.2.2.
fn ipv6() -> String {
    let group = format!("{HEX}{{1,4}}");
    let up_to = |count: u32| format!("(({group}:){{0,{}}}{group})?", count - 1);
    let mut heads = format!("({group}:){{6}}|::({group}:){{5}}");
    for before in 1..=5 {
        heads += &format!("|{}::({group}:){{{}}}", up_to(before), 5 - before);
    }
    let tail = format!("({group}:{group}|{})", ipv4());
    format!("(({heads}){tail}|{}::{group}|{}::)", up_to(6), up_to(7))
}

/// RFC 3986, appendix A, with more unreserved characters.
fn uri(more: &str, may_be_relative: bool) -> String {
    let one_of = |others: &str| format!(r"([\w.~!$&'()*+,;={more}{others}-]|%{HEX}{HEX})");
    let future = format!(r"v{HEX}+\.[\w.~!$&'()*+,;=:-]+");
    let host = format!(r"(\[({}|{future})\]|{}*)", ipv6(), one_of(""));
    let path = format!("{}*", one_of(":@/"));
    let network = format!(r"//({}*@)?{host}(:\d*)?(/{path})?", one_of(":"));
    let scheme = "[A-Za-z][A-Za-z0-9+.-]*:";
    let start = if may_be_relative {
        format!("({scheme}|(?![^/?#]*:))")
    } else {
        scheme.to_owned()
    };
    let query = format!("{}*", one_of(":@/?"));
    format!(r"{start}({network}|(?!//){path})(\?{query})?(#{query})?")
}

/// RFC 6570, section 2, with the apostrophe as a literal.
fn uri_template() -> String {
    let letter = format!(r"(\w|%{HEX}{HEX})");
    let variable = format!(r"{letter}(\.?{letter})*(:[1-9]\d{{0,3}}|\*)?");
    let literal = format!(r"[!#$&-;=?-\[\]_a-z~{INTERNATIONAL}]|%{HEX}{HEX}");
    format!(r"({literal}|\{{[+#./;?&]?{variable}(,{variable})*\}})*")
}

/// The patterns of ECMA-262 that need no check of an order or of deep nesting.
fn regex() -> String {
    let escape = r"\\[dDsSwWfnrtv$()*+./?\[\\\]^{|}]";
    let class = format!(r"\[\^?([^\[\\\]^-]|{escape}|\\-|a-[fz]|A-[FZ]|[01]-9)+-?\]");
    let atom = format!(r"[^$()*+?\[\\\]^{{|}}]|{escape}|{class}");
    let ordered = (0..10).map(|min| format!("|{min},[{min}-9]"));
    let ordered = ordered.collect::<Vec<_>>().concat();
    let count = format!(r"([*+?]|\{{(\d{{1,3}},?|\d,[1-9]\d\d?{ordered})\}})\??");
    let sequence = |group: &str| format!(r"([$^|]|\\[bB]|({atom}{group})({count})?)*");
    (0..3).fold(sequence(""), |inner, _| {
        sequence(&format!(r"|\((\?:)?{inner}\)"))
    })
}

fn uuid(version: &str, variant: &str) -> String {
    format!("{HEX}{{8}}-{HEX}{{4}}-{version}{HEX}{{3}}-{variant}{HEX}{{3}}-{HEX}{{12}}")
}

/// Returns the pattern of a format, if it is known.
pub fn pattern(name: &str) -> Option<String> {
    let domain = |inner: &str| {
        let label = format!("[A-Za-z0-9]([A-Za-z0-9-]{inner}[A-Za-z0-9])?");
        format!(r"{label}(\.{label})*")
    };
    let ipv4_block = || format!(r"{}(/(3[0-2]|[12]?\d))?", ipv4());
    let ipv6_block = || format!(r"{}(/(12[0-8]|1[01]\d|[1-9]?\d))?", ipv6());
    let body = match name {
        "date" => DATE.to_owned(),
        "time" => TIME.to_owned(),
        "date-time" => format!("{DATE}[Tt]{TIME}"),
        "duration" => format!(r"P({DURATION_DATE}({DURATION_TIME})?|{DURATION_TIME}|\d+W)"),
        "email" | "idn-email" => format!(
            r"({ATOM}(\.{ATOM})*|{QUOTED})@({}|\[({}|IPv6:{})\])",
            domain("*"),
            ipv4(),
            ipv6()
        ),
        "hostname" => domain("{0,61}"),
        // RFC 5891 reserves labels with two hyphens.
        "idn-hostname" => format!("(?!.*--){}", domain("{0,61}")),
        "regex" => regex(),
        "ipv4" => ipv4(),
        "ipv6" => ipv6(),
        "ipvanyaddress" => format!("{}|{}", ipv4(), ipv6()),
        "ipv4interface" | "ipv4network" => ipv4_block(),
        "ipv6interface" | "ipv6network" => ipv6_block(),
        "ipvanyinterface" | "ipvanynetwork" => format!("{}|{}", ipv4_block(), ipv6_block()),
        "uri" => uri("", false),
        "uri-reference" => uri("", true),
        "iri" => uri(INTERNATIONAL, false),
        "iri-reference" => uri(INTERNATIONAL, true),
        "uri-template" => uri_template(),
        "json-pointer" => POINTER.to_owned(),
        "relative-json-pointer" => format!(r"(0|[1-9]\d*)(#|{POINTER})"),
        "uuid" => uuid(HEX, HEX),
        "uuid1" | "uuid3" | "uuid4" | "uuid5" | "uuid6" | "uuid7" | "uuid8" => {
            uuid(&name[4..], "[89ABab]")
        }
        _ => return None,
    };
    Some(format!("^({body})$"))
}

/// Returns the most characters that a string of a format may have.
pub fn max_length(name: &str) -> u32 {
    if name.ends_with("hostname") {
        MAX_HOSTNAME_LENGTH
    } else {
        crate::grammar::rules::UNLIMITED
    }
}
