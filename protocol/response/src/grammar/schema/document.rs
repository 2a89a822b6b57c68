//! Numbers the values of a schema, and resolves its references.

use crate::grammar::budget::Budget;
use crate::grammar::{GrammarError, Result};
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::Range;

/// The number of a value in the document. Members are numbered in the order of their keys.
pub type Place = u32;
pub const ROOT: Place = 0;

/// The keywords whose members are schemas, whatever their keys.
const MAPS: [&str; 6] = [
    "$defs",
    "definitions",
    "dependencies",
    "dependentSchemas",
    "patternProperties",
    "properties",
];
/// The keywords whose values are instances.
const INSTANCES: [&str; 4] = ["const", "default", "enum", "examples"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Role {
    Schema,
    Map,
    Instance,
}

struct Entry<'a> {
    value: &'a Value,
    parent: Place,
    key: &'a str,
    role: Role,
    /// The schema at which this value's references start.
    resource: Place,
    children: Range<Place>,
}

/// The schema of each name, or `None` if several have it.
type Names<K> = BTreeMap<K, Option<Place>>;

fn define<K: Ord>(names: &mut Names<K>, name: K, place: Place) {
    let known = names.entry(name).or_insert(Some(place));
    *known = known.filter(|&known| known == place);
}

/// A schema with all its values.
pub struct Document<'a> {
    entries: Vec<Entry<'a>>,
    /// The draft that `$schema` names, if it is 7 or earlier.
    pub early_draft: Option<u8>,
    /// Whether the parts that grammar 1 never reads allow nothing.
    pub is_narrow: bool,
    addresses: BTreeMap<Place, String>,
    resources: Names<String>,
    anchors: Names<(Place, &'a str)>,
}

impl<'a> Document<'a> {
    pub fn new(root: &'a Value, budget: &mut Budget) -> Result<Self> {
        let dialect = root["$schema"].as_str().unwrap_or_default();
        let is_named = |draft: &u8| dialect.contains(&format!("json-schema.org/draft-0{draft}/"));
        let mut document = Self {
            entries: vec![Entry {
                value: root,
                parent: ROOT,
                key: "",
                role: Role::Schema,
                resource: ROOT,
                children: 0..0,
            }],
            early_draft: (3..=7).find(is_named),
            is_narrow: false,
            addresses: BTreeMap::new(),
            resources: BTreeMap::new(),
            anchors: BTreeMap::new(),
        };
        let mut place = ROOT;
        while (place as usize) < document.entries.len() {
            document.identify(place, budget)?;
            document.add_children(place, budget)?;
            place += 1;
        }
        Ok(document)
    }

    fn entry(&self, place: Place) -> &Entry<'a> {
        &self.entries[place as usize]
    }

    /// Records the names by which references can find a schema.
    fn identify(&mut self, place: Place, budget: &mut Budget) -> Result<()> {
        let Entry { value, role, .. } = *self.entry(place);
        let mut resource = self.entry(place).resource;
        let old_id = self.early_draft.is_some_and(|draft| draft <= 4) && role == Role::Schema;
        let id = value["$id"].as_str();
        let id = id.or(value["id"].as_str().filter(|_| old_id));
        // Up to draft 7, an identifier beside a reference is ignored. Grammar 1 starts a fragment
        // at it nevertheless, and grammar 2 must agree with that.
        let has_address = value["$ref"]
            .as_str()
            .is_some_and(|text| !text.starts_with('#'));
        let is_ignored = self.early_draft.is_some() && place != ROOT && has_address;
        let id = id.filter(|_| !is_ignored).unwrap_or_default();
        let (address, fragment) = id.split_once('#').unwrap_or((id, ""));
        if !address.is_empty() {
            let address = join(self.address(resource), address, budget)?;
            resource = place;
            self.entries[place as usize].resource = place;
            if role == Role::Schema {
                define(&mut self.resources, address.clone(), place);
            }
            self.addresses.insert(place, address);
        }
        let anchors = ["$anchor", "$dynamicAnchor"].map(|keyword| value[keyword].as_str());
        for name in anchors.into_iter().flatten().chain([fragment]) {
            if role == Role::Schema && !name.is_empty() {
                define(&mut self.anchors, (resource, name), place);
            }
        }
        Ok(())
    }

    fn add_children(&mut self, parent: Place, budget: &mut Budget) -> Result<()> {
        const ENTRY_STEPS: usize = 8;
        let Entry {
            value,
            role,
            resource,
            ..
        } = *self.entry(parent);
        let mut children: Vec<(&str, &Value)> = Vec::new();
        match value {
            Value::Array(items) => {
                budget.spend_each(items.len(), ENTRY_STEPS)?;
                children.extend(items.iter().map(|item| ("", item)));
            }
            Value::Object(members) => {
                budget.spend_each(members.len(), ENTRY_STEPS)?;
                budget.spend(members.keys().map(|key| key.len() / 8).sum())?;
                children.extend(members.iter().map(|(key, value)| (key.as_str(), value)));
                // A program that links this crate may have turned on `preserve_order`.
                children.sort_unstable_by_key(|child| child.0);
            }
            Value::String(text) => budget.spend(text.len() / 8)?,
            _ => {}
        }
        let first = self.entries.len() as Place;
        self.entries[parent as usize].children = first..first + children.len() as Place;
        let entries = children.into_iter().map(|(key, value)| Entry {
            value,
            parent,
            key,
            role: match role {
                Role::Schema if MAPS.contains(&key) => Role::Map,
                Role::Schema if INSTANCES.contains(&key) => Role::Instance,
                Role::Schema | Role::Map => Role::Schema,
                Role::Instance => Role::Instance,
            },
            resource,
            children: 0..0,
        });
        self.entries.extend(entries);
        Ok(())
    }

    pub fn value(&self, place: Place) -> &'a Value {
        self.entry(place).value
    }

    pub fn key(&self, place: Place) -> &'a str {
        self.entry(place).key
    }

    pub fn children(&self, place: Place) -> Range<Place> {
        self.entry(place).children.clone()
    }

    /// Returns the member of an object.
    pub fn get(&self, place: Place, key: &str) -> Option<Place> {
        let Range { start, end } = self.children(place);
        let members = &self.entries[start as usize..end as usize];
        let index = members.binary_search_by_key(&key, |entry| entry.key).ok()?;
        self.value(place)
            .is_object()
            .then(|| start + index as Place)
    }

    /// Returns another keyword of the same schema.
    pub fn sibling(&self, keyword: Place, name: &str) -> Option<Place> {
        self.get(self.entry(keyword).parent, name)
    }

    /// Returns the items of a keyword that must be a list.
    pub fn list(&self, keyword: Place) -> Result<Range<Place>> {
        match self.value(keyword) {
            Value::Array(_) => Ok(self.children(keyword)),
            _ => Err(self.refusal(keyword, "must be a list")),
        }
    }

    /// Returns the members of a keyword that must be an object.
    pub fn members(&self, keyword: Place) -> Result<Range<Place>> {
        match self.value(keyword) {
            Value::Object(_) => Ok(self.children(keyword)),
            _ => Err(self.refusal(keyword, "must be an object")),
        }
    }

    fn address(&self, resource: Place) -> &str {
        self.addresses.get(&resource).map_or("", String::as_str)
    }

    /// Returns the schema to which a `$ref` points.
    pub fn resolve(&self, keyword: Place, budget: &mut Budget) -> Result<Place> {
        let missing = || {
            let problem = "must point to one place in this schema, like `#/$defs/NAME`";
            self.refusal(keyword, problem)
        };
        let reference = self.value(keyword).as_str().ok_or_else(missing)?;
        budget.spend(reference.len())?;
        let (address, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let mut resource = self.entry(keyword).resource;
        if !address.is_empty() {
            let address = join(self.address(resource), address, budget)?;
            resource = self
                .resources
                .get(&address)
                .copied()
                .flatten()
                .ok_or_else(missing)?;
        } else if self.is_narrow && self.find(resource, fragment).is_none() {
            // Grammar 1 does not know `id`.
            while resource != ROOT && self.get(resource, "$id").is_none() {
                resource = self.entry(self.entry(resource).parent).resource;
            }
        }
        self.find(resource, fragment).ok_or_else(missing)
    }

    fn find(&self, resource: Place, fragment: &str) -> Option<Place> {
        let fragment = percent_decoded(fragment)?;
        let mut names = fragment.split('/');
        if names.next() != Some("") {
            return *self.anchors.get(&(resource, fragment.as_str()))?;
        }
        names.try_fold(resource, |place, name| match self.value(place) {
            Value::Array(_) => {
                let index = name.parse::<u32>().ok().filter(|x| x.to_string() == name)?;
                self.children(place).nth(index as usize)
            }
            _ => self.get(place, &name.replace("~1", "/").replace("~0", "~")),
        })
    }

    /// Returns the JSON pointer of a value.
    pub fn pointer(&self, mut place: Place) -> String {
        let mut names = Vec::new();
        while place != ROOT {
            let Entry { parent, key, .. } = *self.entry(place);
            names.push(match self.value(parent) {
                Value::Array(_) => format!("/{}", place - self.children(parent).start),
                _ => format!("/{}", key.replace('~', "~0").replace('/', "~1")),
            });
            place = parent;
        }
        names.into_iter().rev().collect()
    }

    pub fn refusal(&self, keyword: Place, problem: &'static str) -> GrammarError {
        GrammarError::Keyword {
            keyword: self.key(keyword).to_owned(),
            pointer: self.pointer(keyword),
            problem,
        }
    }
}

fn percent_decoded(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (digits, rest) = part.split_at_checked(2)?;
        bytes.extend(hex::decode(digits).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok()
}

/// Resolves an address without a fragment against a base (RFC 3986, section 5.2).
fn join(base: &str, address: &str, budget: &mut Budget) -> Result<String> {
    budget.spend(16 + base.len() + address.len())?;
    let first_segment = address.split('/').next().unwrap_or_default();
    if first_segment.contains(':') {
        return Ok(address.to_owned());
    }
    let scheme_end = base.find("://").map(|index| index + 1);
    if address.starts_with("//") {
        return Ok(format!("{}{address}", &base[..scheme_end.unwrap_or(0)]));
    }
    let path_start = scheme_end.map_or(0, |end| {
        let authority = base[end + 2..].split('/').next().unwrap_or_default();
        end + 2 + authority.len()
    });
    let (origin, path) = base.split_at(path_start);
    let mut segments: Vec<&str> = path.split('/').collect();
    if address.starts_with('/') {
        segments.clear();
    } else if !path.is_empty() || origin.is_empty() {
        segments.pop();
    }
    for segment in address.split('/') {
        match segment {
            "." => {}
            ".." => drop(segments.pop_if(|last| !last.is_empty())),
            _ => segments.push(segment),
        }
    }
    Ok(format!("{origin}{}", segments.join("/")))
}
