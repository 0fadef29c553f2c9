//! The checks of `srun` that need no job, which `sbatch` also applies to the `srun` commands in a script.

use super::{relay::Rules, request};
use crate::Failure;
use crate::slurm::container;
use crate::slurm::options::{Opt, Options, Program};
use drigs_client::spec::{Span, shell::Commands};

/// Maximum number of warnings about one script.
const MAX_WARNINGS: usize = 10;

/// Fails if DRIGS cannot start a step with this `--mpi` type or this command.
pub fn check_launch(options: &Options, command: &[String]) -> Result<(), Failure> {
    if let Some(mpi) = options.text(Opt::Mpi).filter(|it| !["none", "list"].contains(it)) {
        return Err(Failure::failed(format!(
            "--mpi={mpi} is not supported: DRIGS has no PMI server; use --mpi=none if the program does not use MPI, and otherwise `mpirun`"
        )));
    }
    match command.first().is_some_and(|program| program == ":") {
        true => Err(Failure::failed(
            "heterogeneous steps are not supported: start one srun for each component",
        )),
        false => Ok(()),
    }
}

/// Returns a warning if Slurm would split `command` into the components of a heterogeneous step.
pub fn command_warning(command: &[String]) -> Option<&'static str> {
    command.iter().any(|word| word == ":").then_some(
        "`:` and the words after it are passed to the command, because heterogeneous steps are not supported; start one srun for each component",
    )
}

/// Returns a warning for each `srun` command of a script that will be refused or run differently. `image` is the job's container
/// image, and `place` names a line of the script. Values that are known only when the script runs are not checked.
pub fn script_warnings(
    text: &str,
    image: Option<&str>,
    place: &dyn Fn(usize) -> String,
) -> Vec<String> {
    let commands = Commands::parse(text);
    let calls = commands.iter().filter(|command| command.program() == "srun");
    let warnings = calls.filter_map(|call| {
        let args = call.args();
        let warning = match check_call(&args, image) {
            Ok(()) => command_warning(&args)?.to_owned(),
            Err(Failure { message, .. }) => {
                format!("this `srun` will fail when the job runs: {}", message.replace('\n', "; "))
            }
        };
        Some(Span::new(place(call.line)).error(warning).to_string())
    });
    warnings.take(MAX_WARNINGS).collect()
}

fn check_call(args: &[String], image: Option<&str>) -> Result<(), Failure> {
    let has_unknown_name = |word: &String| {
        word.starts_with('-') && word.split('=').next().is_some_and(|it| it.contains('$'))
    };
    let (mut options, command) = match Options::from_args(Program::Srun, args) {
        Err(_) if args.iter().any(has_unknown_name) => return Ok(()),
        parsed => parsed?,
    };
    if let Some(refusal) = options.refusals().next() {
        return Err(Failure::failed(refusal));
    }
    let unknown = options.iter().filter(|(_, value)| value.contains('$'));
    for option in unknown.map(|(option, _)| option).collect::<Vec<_>>() {
        options.remove(option);
    }
    let wanted = options.parse(Opt::ContainerImage, container::image)?;
    if wanted.zip(image).is_some_and(|(wanted, image)| wanted != image) && !options.has(Opt::JobId)
    {
        return Err(container::step_image_error());
    }
    check_launch(&options, &command)?;
    request::check_values(&options)?;
    Rules::read(&options).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warnings(text: &str, image: Option<&str>) -> String {
        script_warnings(text, image, &|line| line.to_string()).join("\n")
    }

    #[test]
    fn options_that_will_be_refused_are_named() {
        for (text, expected) in [
            ("srun -n2 \\\n --mpi pmix a", "--mpi=pmix is not supported"),
            ("ARGS='-l --mpi=pmi2'; time srun $ARGS a", "--mpi=pmi2 is not supported"),
            ("A=(-l); A+=(--mpi pmix); srun \"${A[@]}\" a", "--mpi=pmix is not supported"),
            ("A=-l; A+=' --mpi=pmix'; srun $A a", "--mpi=pmix is not supported"),
            ("srun -n$N --multi-prog conf", "--multi-prog is not supported"),
            ("srun --task-prolog=$FILE a", "--task-prolog is not supported"),
            ("srun --site-option a", "unrecognized option '--site-option'"),
            ("srun -m plane=2 a", "use block or cyclic"),
            ("srun --gres=nvme:1 a", "the resource `nvme` is not supported"),
            ("srun --gpu-bind=far a", "`far` is not none, closest"),
            ("srun -w '' a", "Hostlist is empty"),
            ("srun -n '' a", "--ntasks: the value is empty"),
            ("srun -n1 : -n2 a", "heterogeneous steps"),
        ] {
            let found = warnings(&format!("#!/bin/bash\n{text}"), None);
            assert!(
                found.starts_with("2: this `srun` will fail") && found.contains(expected),
                "{found}"
            );
        }
        assert!(warnings("srun --container-image=b x", Some("a")).contains("another image"));
        assert_eq!(warnings("srun --container-image=b x", None), "");
        assert!(warnings("srun -n1 a : -n2 b", None).starts_with("1: `:` and the words after it"));
    }

    #[test]
    fn other_commands_cause_no_warning() {
        for text in [
            "srun --mpi=none --cpu-bind=cores -w $NODE -t $TIME --mpi=$MPI a",
            "srun python train.py --multi-prog --mpi=pmix",
            "srun --$OPTION a",
            "srun --container-image=a x; srun --container-image=$IMAGE x",
            "# srun --mpi=pmix a\necho 'a; srun --mpi=pmix a'",
            "M=--mpi=no; M+=ne; srun $M a",
            "command -v srun",
        ] {
            assert_eq!(warnings(text, Some("a")), "", "{text}");
        }
    }
}
