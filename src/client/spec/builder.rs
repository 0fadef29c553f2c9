//! A builder for declaring each job setting together with its command-line flags and job file keys. [`fields`](super::fields) holds
//! the declarations. In this file, the type parameter `D` always stands for `Draft`, the job's settings before validation.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction};
use serde_json::Value;

use crate::spec::{InputError, node::Node, value::Parsed};
use drigs_core::model::JobSpec;

/// A function that looks up an environment variable of the submitting process.
pub type Environment<'a> = &'a dyn Fn(&str) -> Option<String>;

type SetFlag<D> = dyn Fn(&mut D, &str, Environment<'_>) -> Parsed<()> + Send + Sync;
type ReadKey<D> = dyn Fn(&mut D, &Node) -> Result<(), InputError> + Send + Sync;
type WriteKey = dyn Fn(&JobSpec) -> Option<Value> + Send + Sync;
type Apply<D> = dyn Fn(&mut D, &mut JobSpec) + Send + Sync;

/// One job setting, with the flags and job file keys that set it.
pub struct Field<D> {
    /// The setting's name in the errors of `JobSpec::check`. Error reporting uses this name to look up the flag or job file line
    /// that supplied the invalid value.
    pub name: &'static str,
    pub flags: Vec<Flag<D>>,
    pub keys: Vec<Key<D>>,
    pub apply: Option<Box<Apply<D>>>,
}

pub struct Flag<D> {
    /// The flag's long name with its dashes, such as `--gpus`. It is also the clap argument ID.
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
    CountList,
    TextMap,
    /// A map from names to lists of strings.
    TextListMap,
    IntegerMap,
    /// A reference to the OpenAPI schema with this name.
    Named(&'static str),
}

/// Merges the values that two sources, such as flags and a job file, give for one job setting. `self` takes precedence over
/// `base`.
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

/// Builder that declares the flags and job file keys of one job setting. `S` is the type in which the setting is stored.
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

    /// Sets the name by which error messages refer to this job option, such as `retry` for the Rust field `retry_max`. Defaults
    /// to the field's name.
    pub fn named(mut self, name: &'static str) -> Self {
        self.field.name = name;
        self
    }

    /// Sets the help text for the flags and job file keys that are added after this call.
    pub fn help(self, help: &'static str) -> Self {
        Builder { help, ..self }
    }

    /// Declares a command-line flag whose value is handled by a custom function, which may change any job setting. `usage` is the
    /// flag's syntax, such as `-G --gpus N`.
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

    /// Declares a job file key that takes one value or a list of them. `parse` converts each value.
    pub fn list_key<T: 'static>(
        self,
        path: &'static str,
        kind: Kind,
        parse: fn(&str) -> Parsed<T>,
    ) -> Self
    where
        S: Extend<T>,
    {
        let member = self.member;
        self.custom_key(path, kind, move |draft, node| {
            node.items()
                .iter()
                .try_for_each(|item| item.parse(parse).map(|item| member(draft).extend([item])))
        })
    }

    /// Changes the clap settings of the most recently added flag.
    pub fn clap(mut self, change: fn(Arg) -> Arg) -> Self {
        let flag = self.field.flags.last_mut().expect("add a flag before calling `clap`");
        flag.arg = change(std::mem::take(&mut flag.arg));
        self
    }

    /// Declares a job file key whose YAML value is handled by a custom function, which may change any job setting.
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

    /// Includes the key that was just declared whenever a job spec is printed as a job file, as by `--dry-run`. The given function
    /// extracts the key's value from the spec.
    pub fn write(self, value: fn(&JobSpec) -> Value) -> Self {
        self.write_some(move |spec| Some(value(spec)))
    }

    /// Includes the key that was just declared when a job spec is printed as a job file. The given function extracts the key's
    /// value from the spec, or returns `None` to omit the key.
    pub fn write_some(
        mut self,
        value: impl Fn(&JobSpec) -> Option<Value> + Send + Sync + 'static,
    ) -> Self {
        self.field.keys.last_mut().expect("add a key before calling `write`").write =
            Some(Box::new(value));
        self
    }

    /// Registers the function that copies this setting into the final job spec. The function is called once with the user's value,
    /// or once per item of a list or map. It is not called if the user gave no value.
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
    /// Declares the command-line flag for this job setting. `usage` is the flag's syntax, such as `-J --job-name NAME`, and
    /// `parse` converts its value.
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

    /// Declares the job file key for this setting, such as `resources.gpus`. The key takes a single value, which is trimmed and
    /// passed to `parse`.
    pub fn key(self, path: &'static str, kind: Kind, parse: fn(&str) -> Parsed<T>) -> Self {
        let member = self.member;
        self.custom_key(path, kind, move |draft, node| {
            node.parse(parse).map(|value| *member(draft) = Some(value))
        })
    }

    /// Declares the job file key for this setting, with a value that may be any YAML, such as a list. `read` converts that value
    /// to the setting's type.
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
    let name = usage
        .split(' ')
        .find(|word| word.starts_with("--"))
        .expect("every flag declares a long name");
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

/// Declares all job settings. Generates the structs that hold unvalidated settings, their [`Merge`] implementations, and the
/// `FIELDS` table of all flags and job file keys. The input syntax is:
///
/// - `struct Name in |draft| …` declares a struct. The closure returns a reference to it, given the top-level `Draft` struct.
/// - `member: Type => calls;` declares one setting as a public field. `calls` is a chain of [`Builder`] methods that define the
///   setting's flags and job file keys.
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
