//! The options that `sbatch`, `srun` or `salloc` got from the command line, the environment and `#SBATCH` lines.

use std::{collections::BTreeMap, fmt::Display};

use crate::Failure;
use crate::slurm::context::{VERSION, print, warn};
use drigs_client::spec::Span;
use drigs_client::spec::sbatch::directives::{self, Directive};
use drigs_client::spec::sbatch::getopt::{self, Setting};
use drigs_client::spec::sbatch::{Definition, Support, Value};
use drigs_core::model::text::whole_number;

pub use drigs_client::spec::sbatch::{Opt, Program};

/// The exit code of Slurm's commands for an invalid option.
pub const INVALID_OPTION: u8 = 255;

/// Groups of mutually exclusive options. For example, an option on the command line cancels the other options of its group that an
/// `#SBATCH` line set.
const ALTERNATIVES: [&[Opt]; 6] = [
    &[Opt::Gres, Opt::GpusPerNode],
    &[Opt::Mem, Opt::MemPerCpu, Opt::MemPerGpu],
    &[Opt::CpusPerTask, Opt::CpusPerGpu],
    &[Opt::Requeue, Opt::NoRequeue],
    &[Opt::NodeList, Opt::NodeFile],
    &[Opt::ContainerMountHome, Opt::NoContainerMountHome],
];

/// The options that were given to a command. If an option is repeated, its last value counts.
#[derive(Clone, Debug)]
pub struct Options {
    pub program: Program,
    given: BTreeMap<Opt, Given>,
}

/// Where an option was given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    CommandLine,
    /// The environment variable with this name.
    Variable(String),
    /// The `#SBATCH` line at this place, such as `job.sh:3`.
    Directive(String),
}

#[derive(Clone, Debug)]
struct Given {
    /// The option's value, which is empty if the option has none.
    value: String,
    source: Source,
}

impl Options {
    pub fn new(program: Program) -> Options {
        Options { program, given: BTreeMap::new() }
    }

    /// Parses the options at the start of `args`. Also returns the remaining words: the script or command, and its arguments.
    pub fn from_args(program: Program, args: &[String]) -> Result<(Options, Vec<String>), Failure> {
        let (mut options, mut rest) = (Options::new(program), args);
        while let Some(settings) = getopt::next(program, &mut rest) {
            for setting in settings.map_err(|message| Failure::new(INVALID_OPTION, message))? {
                options.set(setting.option, &setting.value);
            }
        }
        let separator = usize::from(rest.first().is_some_and(|word| word == "--"));
        Ok((options, rest[separator..].to_vec()))
    }

    /// Reads the `#SBATCH` lines of a script as `sbatch` does. Also returns warnings. `file` is the script's name in messages.
    pub fn from_script(file: &str, text: &str) -> Result<(Options, Vec<String>), Failure> {
        let (mut options, mut warnings) = (Options::new(Program::Sbatch), Vec::new());
        for (number, line) in directives::header(text) {
            let span = Span::new(format!("{file}:{number}"));
            let directive = Directive::parse(line, &span)
                .map_err(|error| Failure::new(INVALID_OPTION, error.to_string()))?
                .unwrap_or_default();
            for Setting { option, value } in directive.settings {
                options.insert(option, &value, Source::Directive(span.to_string()));
            }
            warnings.extend(directive.warnings);
        }
        Ok((options, warnings))
    }

    /// Reads the options that environment variables such as `SBATCH_PARTITION` set.
    pub fn from_environment(
        program: Program,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Options {
        let mut options = Options::new(program);
        for (name, option) in program.variables() {
            let Some(value) = variable(&name) else { continue };
            let is_on = value.is_empty()
                || value.eq_ignore_ascii_case("yes")
                || value.parse::<i64>().is_ok_and(|number| number != 0);
            match option.definition().value {
                Value::None if is_on => options.insert(option, "", Source::Variable(name)),
                Value::None => {}
                Value::Required if value.is_empty() => {}
                Value::Required | Value::Optional => {
                    options.insert(option, &value, Source::Variable(name));
                }
            }
        }
        options
    }

    /// Merges two sets of options. Those in `self` override those in `base`.
    pub fn over(self, mut base: Options) -> Options {
        for group in ALTERNATIVES.iter().filter(|group| group.iter().any(|it| self.has(*it))) {
            group.iter().for_each(|option| base.remove(*option));
        }
        base.given.extend(self.given);
        base
    }

    /// Prints the help or the version if an option asks for it, and returns whether it did.
    pub fn print_help_or_version(&self) -> Result<bool, Failure> {
        match (self.has(Opt::Help), self.has(Opt::Version)) {
            (true, _) => print(&help(self.program)).map(|()| true),
            (false, true) => print(&format!("{VERSION}\n")).map(|()| true),
            (false, false) => Ok(false),
        }
    }

    /// Fails if an unsupported Slurm option was given. Prints a warning for each given option that is only a hint and that DRIGS
    /// ignores.
    pub fn check_support(&self) -> Result<(), Failure> {
        let refused: Vec<String> = self.refusals().collect();
        if !refused.is_empty() {
            return Err(Failure::failed(refused.join("\n")));
        }
        if !self.has(Opt::Quiet) {
            self.warnings().for_each(|warning| warn(self.program.name(), &warning));
        }
        Ok(())
    }

    /// Returns a message with the alternative for each option that DRIGS does not support.
    pub fn refusals(&self) -> impl Iterator<Item = String> {
        self.given.keys().filter_map(|option| match option.definition().support {
            Support::Refused(instead) => {
                Some(format!("{} is not supported: {instead}", self.place(*option)))
            }
            Support::Used | Support::Accepted | Support::Warned(_) => None,
        })
    }

    /// Returns a warning for each given Slurm option that is only a hint and that DRIGS ignores.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.given.keys().filter_map(|option| match option.definition().support {
            Support::Warned(reason) => {
                Some(format!("{} is ignored: {reason}", self.place(*option)))
            }
            Support::Used | Support::Accepted | Support::Refused(_) => None,
        })
    }

    pub fn has(&self, option: Opt) -> bool {
        self.given.contains_key(&option)
    }

    /// Returns the option's value, or `None` if the option is absent or its value is empty.
    pub fn text(&self, option: Opt) -> Option<&str> {
        self.given.get(&option).map(|given| given.value.as_str()).filter(|it| !it.is_empty())
    }

    /// Returns the given options with their values.
    pub fn iter(&self) -> impl Iterator<Item = (Opt, &str)> {
        self.given.iter().map(|(option, given)| (*option, given.value.as_str()))
    }

    pub fn source(&self, option: Opt) -> Option<&Source> {
        self.given.get(&option).map(|given| &given.source)
    }

    /// Converts the option's value with `parse`. An error names the option and where it was given.
    pub fn parse<T>(
        &self,
        option: Opt,
        parse: impl FnOnce(&str) -> Result<T, String>,
    ) -> Result<Option<T>, Failure> {
        self.text(option).map(parse).transpose().map_err(|message| self.invalid(option, message))
    }

    /// Returns the option's value as a whole number of 1 or more.
    pub fn count(&self, option: Opt) -> Result<Option<u32>, Failure> {
        self.parse(option, |text| {
            let count = whole_number(text).filter(|count: &u32| *count > 0);
            count.ok_or_else(|| format!("`{text}` is not a whole number of 1 or more"))
        })
    }

    /// Returns the error for an invalid value of the option.
    pub fn invalid(&self, option: Opt, message: impl Display) -> Failure {
        Failure::new(INVALID_OPTION, format!("{}: {message}", self.place(option)))
    }

    /// Describes where the option was given, such as `--mem`, `job.sh:3: --mem` or `SBATCH_MEM_PER_NODE (--mem)`.
    pub fn place(&self, option: Opt) -> String {
        let flag = format!("--{}", option.name());
        match self.source(option) {
            Some(Source::Variable(name)) => format!("{name} ({flag})"),
            Some(source) => source.locate(flag),
            None => flag,
        }
    }

    /// Sets an option as if it were on the command line.
    pub fn set(&mut self, option: Opt, value: &str) {
        self.insert(option, value, Source::CommandLine);
    }

    pub fn remove(&mut self, option: Opt) {
        self.given.remove(&option);
    }

    pub fn insert(&mut self, option: Opt, value: &str, source: Source) {
        match option {
            Opt::Requeue => self.remove(Opt::NoRequeue),
            Opt::NoRequeue => self.remove(Opt::Requeue),
            _ => {}
        }
        self.given.insert(option, Given { value: value.to_owned(), source });
    }
}

impl Source {
    /// Prefixes a message with the script's name and line, if the source is a directive.
    pub fn locate(&self, message: String) -> String {
        match self {
            Source::Directive(place) => format!("{place}: {message}"),
            Source::CommandLine | Source::Variable(_) => message,
        }
    }
}

/// Returns the text of `--help`: the command's options, grouped by what DRIGS does with them.
fn help(program: Program) -> String {
    let operands = match program {
        Program::Sbatch => "[SCRIPT [ARG]...]",
        Program::Srun => "COMMAND [ARG]...",
        Program::Salloc => "[COMMAND [ARG]...]",
    };
    let (mut used, mut ignored, mut refused) = (String::new(), String::new(), String::new());
    for Definition { names, short, value, support, .. } in program.definitions() {
        let short = short.map_or_else(|| String::from("   "), |letter| format!("-{letter},"));
        let value = match value {
            Value::None => "",
            Value::Required => "=VALUE",
            Value::Optional => "[=VALUE]",
        };
        let (section, note) = match support {
            Support::Used => (&mut used, ""),
            Support::Accepted => (&mut ignored, ""),
            Support::Warned(reason) => (&mut ignored, *reason),
            Support::Refused(instead) => (&mut refused, *instead),
        };
        let line = format!("  {short} {:<28} {note}", format!("--{}{value}", names[0]));
        section.extend([line.trim_end(), "\n"]);
    }
    let name = program.name();
    format!(
        "Usage: {name} [OPTION]... {operands}\n\nThis is the {name} of DRIGS. The options have the same meaning as in Slurm.\n\n\
         Supported options:\n{used}\nAccepted, without effect:\n{ignored}\nRefused:\n{refused}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(program: Program, line: &str) -> Result<(Options, Vec<String>), Failure> {
        Options::from_args(program, &line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    fn describe(options: &Options) -> String {
        let pairs = options.iter().map(|(option, value)| format!("{}={value}", option.name()));
        pairs.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_syntax_is_that_of_getopt_long() {
        for (line, expected, rest) in [
            ("-lN2 -c 4 a -n1", "cpus-per-task=4 label= nodes=2", "a -n1"),
            ("--job-n x --mem=1 --mem 2 -- -a", "job-name=x mem=2", "-a"),
            ("-K 1", "kill-on-bad-exit=", "1"),
            ("-K0 --exclusive user", "exclusive= kill-on-bad-exit=0", "user"),
            ("--tasks-per-node=2 -J -x -", "job-name=-x ntasks-per-node=2", "-"),
        ] {
            let (options, words) = parse(Program::Srun, line).unwrap();
            assert_eq!((describe(&options).as_str(), words.join(" ").as_str()), (expected, rest));
        }
    }

    #[test]
    fn invalid_options_are_named() {
        for (line, expected) in [
            ("--pty", "unrecognized option '--pty'"),
            ("-Hz", "unrecognized option '-z'"),
            ("--mail", "option '--mail' is ambiguous; it could mean --mail-type, --mail-user"),
            ("--hold=1", "option '--hold' takes no value"),
            ("-J", "option '-J' requires a value"),
        ] {
            let failure = parse(Program::Sbatch, line).unwrap_err();
            assert!(failure.message.starts_with(expected), "{}", failure.message);
            assert_eq!(failure.code, INVALID_OPTION);
        }
    }

    #[test]
    fn flags_override_variables_and_their_alternatives() {
        let variable = |name: &str| match name {
            "SBATCH_MEM_PER_CPU" | "SBATCH_PARTITION" | "SBATCH_QOS" => Some(String::from("1")),
            "SBATCH_WAIT" => Some(String::from("0")),
            _ => None,
        };
        let flags = parse(Program::Sbatch, "--mem=2 -p2").unwrap().0;
        let options = flags.over(Options::from_environment(Program::Sbatch, &variable));
        assert_eq!(describe(&options), "mem=2 partition=2 qos=1");
        assert_eq!(options.place(Opt::Qos), "SBATCH_QOS (--qos)");
    }

    #[test]
    fn a_later_directive_overrides_an_earlier_one() {
        let text = "#!/bin/sh\n#SBATCH -J a -c1\n#SBATCH -c 2\nls";
        let options = Options::from_script("job.sh", text).unwrap().0;
        assert_eq!(describe(&options), "cpus-per-task=2 job-name=a");
        assert_eq!(options.place(Opt::CpusPerTask), "job.sh:3: --cpus-per-task");
    }

    #[test]
    fn no_command_has_a_name_twice() {
        for program in [Program::Sbatch, Program::Srun, Program::Salloc] {
            let mut seen = std::collections::BTreeSet::new();
            for definition in program.definitions() {
                let names = definition.names.iter().map(|name| (*name).to_owned());
                for name in names.chain(definition.short.map(String::from)) {
                    assert!(seen.insert(name.clone()), "{program:?} {name}");
                }
            }
        }
    }
}
