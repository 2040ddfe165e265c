//! Finds the shape of a type by giving its `Deserialize` implementation whatever it asks for, once for every variant.

use super::{OPTIONAL, Shape};
use serde::de::value::Error;
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};
use std::collections::{BTreeMap, BTreeSet};

/// Types that many messages contain. Each has a file of its own, and is only named in the others.
const SHARED: [&str; 2] = ["Act", "Report"];
/// The texts that are tried in turn where a type parses a string.
const TEXTS: [&str; 3] = ["a", "00000001", "10.0.0.1"];

#[derive(Clone, Default)]
struct Trace {
    shape: Shape,
    /// For each enum by its path, the number of visits and of variants. Each visit takes the next variant.
    enums: BTreeMap<String, (usize, usize)>,
    /// The paths of the fields that this pass has met for the first time.
    new_fields: BTreeSet<String>,
    /// The paths of the fields that this pass leaves out.
    omitted: BTreeSet<String>,
    /// If set, the path that this pass leads to: an enum takes the variant on that path, or else its first.
    target: Option<String>,
    /// For each string by its path, the number of [`TEXTS`] that were refused.
    refusals: BTreeMap<String, usize>,
    /// The path of the last string.
    last_string: String,
}

impl Trace {
    /// Prepares another pass after one that has failed, presumably for its last string.
    fn try_next_text(&mut self, why: &Error) {
        let refusals = self.refusals.entry(self.last_string.clone()).or_default();
        *refusals += 1;
        assert!(*refusals < TEXTS.len(), "{why}");
    }
}

fn pass<T: DeserializeOwned>(trace: &mut Trace) -> Result<T, Error> {
    T::deserialize(Tracer {
        trace,
        path: "$".to_owned(),
        prefix: "",
        is_named: false,
    })
}

/// Whether `path` is `outer`, or a part of it.
pub(super) fn is_within(path: &str, outer: &str) -> bool {
    let rest = path.strip_prefix(outer);
    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', ':', '[', '{']))
}

/// A value that contains the `target` path and lacks the `omitted` fields, with all paths that it contains.
pub(super) fn sample<T: DeserializeOwned>(target: &str, omitted: BTreeSet<String>) -> (T, Vec<String>) {
    let mut trace = Trace {
        target: Some(target.to_owned()),
        omitted,
        ..Trace::default()
    };
    loop {
        match pass(&mut trace) {
            Ok(value) => return (value, trace.shape.into_keys().collect()),
            Err(why) => trace.try_next_text(&why),
        }
    }
}

pub(super) fn shape<T: DeserializeOwned>() -> Shape {
    let mut trace = Trace::default();
    loop {
        let before = trace.enums.clone();
        while let Err(why) = pass::<T>(&mut trace) {
            trace.try_next_text(&why);
            trace.enums.clone_from(&before);
        }
        for field in std::mem::take(&mut trace.new_fields) {
            let mut again = Trace {
                enums: before.clone(),
                omitted: [field.clone()].into(),
                refusals: trace.refusals.clone(),
                ..Trace::default()
            };
            if pass::<T>(&mut again).is_ok() {
                trace.shape.get_mut(&field).unwrap().push_str(OPTIONAL);
            }
        }
        if trace.enums.values().all(|(visits, variants)| visits >= variants) {
            return trace.shape;
        }
    }
}

struct Tracer<'a> {
    trace: &'a mut Trace,
    path: String,
    /// Precedes the kind of the value.
    prefix: &'static str,
    /// The value is part of a [`SHARED`] type, and is not recorded.
    is_named: bool,
}

impl Tracer<'_> {
    fn record(&mut self, kind: &str) {
        if !self.is_named {
            let entry = self.trace.shape.entry(self.path.clone());
            entry.or_insert_with(|| format!("{}{kind}", self.prefix));
        }
    }

    fn record_type(&mut self, name: &str, kind: &str) {
        let is_shared = SHARED.contains(&name) && self.path != "$";
        self.record(if is_shared { name } else { kind });
        self.is_named |= is_shared;
    }

    fn child(&mut self, step: &str) -> Tracer<'_> {
        Tracer {
            trace: self.trace,
            path: format!("{}{step}", self.path),
            prefix: "",
            is_named: self.is_named,
        }
    }

    fn list<'de, V: Visitor<'de>>(self, steps: Vec<String>, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Parts(self, steps.into_iter().rev().collect()))
    }
}

macro_rules! scalars {
    ($($method:ident $kind:literal $visit:ident($($value:expr)?);)*) => {$(
        fn $method<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
            self.record($kind);
            visitor.$visit($($value)?)
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Error;

    scalars! {
        deserialize_bool "bool" visit_bool(true);
        deserialize_i32 "i32" visit_i32(1);
        deserialize_i64 "i64" visit_i64(1);
        deserialize_u8 "u8" visit_u8(1);
        deserialize_u16 "u16" visit_u16(1);
        deserialize_u32 "u32" visit_u32(1);
        deserialize_u64 "u64" visit_u64(1);
        deserialize_f64 "f64" visit_f64(1.0);
        deserialize_unit "null" visit_unit();
    }

    serde::forward_to_deserialize_any!(i8 i16 f32 char bytes byte_buf unit_struct identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Error> {
        Err(de::Error::custom(format!(
            "{} has a type that cannot be traced",
            self.path
        )))
    }

    fn deserialize_str<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.record("string");
        let refusals = self.trace.refusals.get(&self.path).copied();
        self.trace.last_string = self.path;
        visitor.visit_str(TEXTS[refusals.unwrap_or(0)])
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.is_named {
            true => visitor.visit_none(),
            false => visitor.visit_some(Tracer {
                prefix: "nullable ",
                ..self
            }),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.record("list");
        self.list(vec!["[]".to_owned()], visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(mut self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.record(&format!("list of {length}"));
        self.list((0..length).map(|at| format!("[{at}]")).collect(), visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value, Error> {
        self.record("map");
        visitor.visit_map(Parts(self, vec!["{}".to_owned()]))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        name: &str,
        fields: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.record_type(name, "struct");
        let mut steps = Vec::new();
        for step in fields.iter().rev().map(|field| format!(".{field}")) {
            let path = format!("{}{step}", self.path);
            if !self.trace.omitted.contains(&path) {
                steps.push(step);
            }
            if !self.is_named && !self.trace.shape.contains_key(&path) {
                self.trace.new_fields.insert(path);
            }
        }
        visitor.visit_map(Parts(self, steps))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        mut self,
        name: &str,
        variants: &[&str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.record_type(name, "enum");
        let mut variant = variants[0];
        if let Some(target) = &self.trace.target {
            let leads_there = |variant: &&&str| is_within(target, &format!("{}::{variant}", self.path));
            variant = variants.iter().find(leads_there).unwrap_or(&variant);
        } else if !self.is_named {
            let (visits, _) = self
                .trace
                .enums
                .entry(self.path.clone())
                .or_insert((0, variants.len()));
            variant = variants[*visits % variants.len()];
            *visits += 1;
        }
        visitor.visit_enum(Variant(self.child(&format!("::{variant}")), variant))
    }
}

/// The elements of a list, the entry of a map or the fields of a struct: what each adds to the path, the next one last.
struct Parts<'a>(Tracer<'a>, Vec<String>);

impl<'de> de::SeqAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>, Error> {
        let step = self.1.pop();
        step.map(|step| seed.deserialize(self.0.child(&step))).transpose()
    }
}

impl<'de> de::MapAccess<'de> for Parts<'_> {
    type Error = Error;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>, Error> {
        let key = self.1.last().map(|step| match step.strip_prefix('.') {
            Some(field) => seed.deserialize(field.into_deserializer()),
            None => seed.deserialize(self.0.child("{key}")),
        });
        key.transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, Error> {
        let step = self.1.pop().unwrap();
        seed.deserialize(self.0.child(&step))
    }
}

/// The contents of a variant, and its name.
struct Variant<'a>(Tracer<'a>, &'a str);

impl<'de, 'a> de::EnumAccess<'de> for Variant<'a> {
    type Error = Error;
    type Variant = Tracer<'a>;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Tracer<'a>), Error> {
        Ok((
            seed.deserialize(IntoDeserializer::<Error>::into_deserializer(self.1))?,
            self.0,
        ))
    }
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = Error;

    fn unit_variant(mut self) -> Result<(), Error> {
        self.record("name");
        Ok(())
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value, Error> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_struct("", fields, visitor)
    }
}
