//! The building blocks of the job field table in [`fields`](super::fields). `D` is always its `Draft`.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction};
use serde_json::Value;

use crate::model::JobSpec;
use crate::spec::{InputError, node::Node, value::Parsed};

/// Looks up a variable of the submitting process.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

type SetFlag<D> = dyn Fn(&mut D, &str, Environment<'_>) -> Parsed<()> + Send + Sync;
type ReadKey<D> = dyn Fn(&mut D, &Node) -> Result<(), InputError> + Send + Sync;
type WriteKey = dyn Fn(&JobSpec) -> Option<Value> + Send + Sync;
type Apply<D> = dyn Fn(&mut D, &mut JobSpec) + Send + Sync;

/// One job field, with every way of setting it.
pub struct Field<D> {
    /// The name under which the field's location is recorded, and which `JobSpec::check` reports.
    pub name: &'static str,
    pub flags: Vec<Flag<D>>,
    pub keys: Vec<Key<D>>,
    pub apply: Option<Box<Apply<D>>>,
}

pub struct Flag<D> {
    /// The long name with its dashes. Also the id of `arg`.
    pub name: &'static str,
    pub arg: Arg,
    pub set: Box<SetFlag<D>>,
}

/// A key of the job file.
pub struct Key<D> {
    /// The key with its section, such as `resources.gpus`.
    pub path: &'static str,
    pub kind: Kind,
    pub help: &'static str,
    pub read: Box<ReadKey<D>>,
    pub write: Option<Box<WriteKey>>,
}

/// The type of a job file key in the OpenAPI schema.
#[derive(Clone, Copy, Debug)]
pub enum Kind {
    Bool,
    Count,
    CountUpTo(u32),
    ByteCount,
    Number,
    Text,
    TextList,
    TextMap,
    IntegerMap,
    /// A type that has its own schema, by name.
    Named(&'static str),
}

/// Combines two sources' values of a field. `self` takes precedence over `base`.
pub trait Merge {
    fn merge(self, base: Self) -> Self;
}

impl<T> Merge for Option<T> {
    fn merge(self, base: Self) -> Self {
        self.or(base)
    }
}

impl<T> Merge for Vec<T> {
    fn merge(self, base: Self) -> Self {
        if self.is_empty() { base } else { self }
    }
}

impl<K: Ord, V> Merge for BTreeMap<K, V> {
    fn merge(self, mut base: Self) -> Self {
        base.extend(self);
        base
    }
}

/// Builds the [`Field`] for a draft member of type `S`.
pub struct Builder<D, S> {
    pub field: Field<D>,
    help: &'static str,
    member: fn(&mut D) -> &mut S,
}

impl<D: 'static, S: 'static> Builder<D, S> {
    pub fn new(name: &'static str, help: &'static str, member: fn(&mut D) -> &mut S) -> Self {
        let field = Field { name, flags: Vec::new(), keys: Vec::new(), apply: None };
        Builder { field, help: help.trim(), member }
    }

    /// Sets the name that validation errors use, if it differs from the member's name.
    pub fn named(mut self, name: &'static str) -> Self {
        self.field.name = name;
        self
    }

    /// Replaces the help text for the flags and keys that follow.
    pub fn help(self, help: &'static str) -> Self {
        Builder { help, ..self }
    }

    /// Adds a flag that updates the draft with `set`. See [`new_flag`] for `usage`.
    pub fn custom_flag(
        mut self,
        heading: &'static str,
        usage: &'static str,
        set: impl Fn(&mut D, &str, Environment<'_>) -> Parsed<()> + Send + Sync + 'static,
    ) -> Self {
        self.field.flags.push(new_flag(heading, usage, self.help, Box::new(set)));
        self
    }

    /// Adds a repeatable flag. Each occurrence adds one item to a list or map.
    pub fn repeated_flag<T: 'static>(
        self,
        heading: &'static str,
        usage: &'static str,
        parse: fn(&str) -> Parsed<T>,
    ) -> Self
    where
        S: Extend<T>,
    {
        let member = self.member;
        self.custom_flag(heading, usage, move |draft, text, _| {
            parse(text).map(|item| member(draft).extend([item]))
        })
        .clap(|arg| arg.action(ArgAction::Append))
    }

    /// Changes the clap settings of the preceding flag.
    pub fn clap(mut self, change: fn(Arg) -> Arg) -> Self {
        let flag = self.field.flags.last_mut().expect("`clap` follows a flag");
        flag.arg = change(std::mem::take(&mut flag.arg));
        self
    }

    /// Adds a job file key that updates the draft with `read`.
    pub fn custom_key(
        mut self,
        path: &'static str,
        kind: Kind,
        read: impl Fn(&mut D, &Node) -> Result<(), InputError> + Send + Sync + 'static,
    ) -> Self {
        let read = Box::new(read);
        self.field.keys.push(Key { path, kind, help: self.help, read, write: None });
        self
    }

    /// Writes the preceding key when a spec is shown as a job file or by `--dry-run`.
    pub fn write(self, value: fn(&JobSpec) -> Value) -> Self {
        self.write_some(move |spec| Some(value(spec)))
    }

    /// Like [`write`](Self::write), but omits the key if `value` returns `None`.
    pub fn write_some(
        mut self,
        value: impl Fn(&JobSpec) -> Option<Value> + Send + Sync + 'static,
    ) -> Self {
        self.field.keys.last_mut().expect("`write` follows a key").write = Some(Box::new(value));
        self
    }

    /// Copies the field into the spec. Calls `set` once if an option is set, or once per item of a list or map.
    pub fn apply(mut self, set: fn(&mut JobSpec, S::Item)) -> Self
    where
        S: Clone + IntoIterator,
    {
        let member = self.member;
        self.field.apply = Some(Box::new(move |draft, spec| {
            member(draft).clone().into_iter().for_each(|item| set(spec, item));
        }));
        self
    }
}

impl<D: 'static, T: 'static> Builder<D, Option<T>> {
    /// Adds a flag that sets the field. See [`new_flag`] for `usage`.
    pub fn flag(
        self,
        heading: &'static str,
        usage: &'static str,
        parse: fn(&str) -> Parsed<T>,
    ) -> Self {
        let member = self.member;
        self.custom_flag(heading, usage, move |draft, text, _| {
            parse(text).map(|value| *member(draft) = Some(value))
        })
    }

    /// Adds a job file key whose scalar value is trimmed and parsed into the field.
    pub fn key(self, path: &'static str, kind: Kind, parse: fn(&str) -> Parsed<T>) -> Self {
        let member = self.member;
        self.custom_key(path, kind, move |draft, node| {
            node.parse(parse).map(|value| *member(draft) = Some(value))
        })
    }

    /// Adds a job file key whose YAML node is converted into the field, for example by [`Node::text`].
    pub fn node_key(
        self,
        path: &'static str,
        kind: Kind,
        read: fn(&Node) -> Result<T, InputError>,
    ) -> Self {
        let member = self.member;
        self.custom_key(path, kind, move |draft, node| {
            read(node).map(|value| *member(draft) = Some(value))
        })
    }
}

/// Creates a flag from a usage such as `-J --job-name --name NAME`. Long names after the first are hidden aliases, and a flag
/// without a value name is a switch.
fn new_flag<D>(
    heading: &'static str,
    usage: &'static str,
    help: &'static str,
    set: Box<SetFlag<D>>,
) -> Flag<D> {
    let name = usage.split(' ').find(|word| word.starts_with("--")).expect("a long name");
    let mut arg = Arg::new(name).action(ArgAction::SetTrue);
    for word in usage.split(' ') {
        arg = match word.strip_prefix("--") {
            Some(long) if word == name => arg.long(long),
            Some(alias) => arg.alias(alias),
            None if word.starts_with('-') => arg.short(word.chars().nth(1)),
            // The value parser explains a negative number better than clap's "unexpected argument".
            None => arg.action(ArgAction::Set).value_name(word).allow_negative_numbers(true),
        };
    }
    Flag { name, arg: arg.help(help.trim_end_matches('.')).help_heading(heading), set }
}

/// Defines the draft structs with their [`Merge`] implementations, and `FIELDS`.
///
/// `struct Name in |draft| …` says where the struct is in a `Draft`. Each `member: Type => calls;` becomes a public member, and a
/// [`Field`] built by those [`Builder`] calls.
macro_rules! job_fields {
    ($($(#[$meta:meta])* struct $draft:ident in $locate:expr => {
        $($(#[doc = $help:literal])* $member:ident: $type:ty $(=> $($method:ident $args:tt).+)?;)*
    })*) => {
        $(
            $(#[$meta])*
            #[derive(Clone, Debug, Default)]
            pub struct $draft {
                $($(#[doc = $help])* pub $member: $type,)*
            }

            impl Merge for $draft {
                fn merge(self, base: Self) -> Self {
                    $draft { $($member: Merge::merge(self.$member, base.$member),)* }
                }
            }
        )*

        pub static FIELDS: LazyLock<Vec<Field<Draft>>> = LazyLock::new(|| vec![$($({
            fn member(draft: &mut Draft) -> &mut $type {
                let locate: fn(&mut Draft) -> &mut $draft = $locate;
                &mut locate(draft).$member
            }
            Builder::new(stringify!($member), concat!($($help),*), member) $($(.$method $args)+)? .field
        },)*)*]);
    };
}
pub(super) use job_fields;
