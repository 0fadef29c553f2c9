//! Submitted scripts behave as they do by hand, and run the text that was submitted.

use super::Project;

const BASH: &str = r#"#!/bin/bash
set -eu
. "$(dirname "$0")/lib.sh"
main() { echo "trained $WORD $1"; tail -1 "$0"; }
if [[ "${BASH_SOURCE[0]}" == "$0" ]]; then main "$@"; fi
# last line
"#;
const PYTHON: &str = r#"#!/usr/bin/env python3
import multiprocessing, sys
import model
def train(argument):
    return f"trained {model.WORD} {argument}"
if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        print(pool.apply(train, sys.argv[1:]))
    print(open(__file__).readlines()[-1], end="")
# last line
"#;
const PERL: &str = r#"#!/usr/bin/env perl
use FindBin;
my $word = require "$FindBin::Bin/lib.pl";
open my $own, "<", $0;
print "trained $word $ARGV[0]\n", (<$own>)[-1];
# last line
"#;
const SCRIPTS: [(&str, &str); 3] =
    [("src/job.sh", BASH), ("src/job.py", PYTHON), ("src/job.pl", PERL)];
const EXPECTED: &str = "trained found a  b\n# last line\n";

fn project() -> Project {
    let project = Project::new();
    project
        .write("src/lib.sh", "WORD=found\n[[ ${BASH_SOURCE[0]} != \"$0\" ]] || echo not sourced\n");
    project.write("src/model.py", "WORD = 'found'\n");
    project.write("src/lib.pl", "'found';\n");
    project
}

#[test]
fn scripts_find_themselves_and_their_neighbours() {
    let project = project();
    for (path, text) in SCRIPTS {
        project.write(path, text);
        for flags in
            ["", "-C /", "--files .", "--files src/lib.sh --files src/model.py --files src/lib.pl"]
        {
            assert_eq!(
                project.run(&format!("job {flags} {path} 'a  b'")),
                EXPECTED,
                "{flags} {path}"
            );
        }
    }
}

#[test]
fn a_queued_job_is_not_changed_by_edits_and_leaves_no_copy() {
    let project = project();
    for (path, text) in SCRIPTS {
        for edit in ["echo edited >", "rm"] {
            project.write(path, text);
            let output = project.run(&format!(
                r#"id=$(drigs submit --parsable --hold -e TMPDIR="$PWD" {path} 'a  b'); {edit} {path}
                drigs release $id >/dev/null 2>&1; finish $id; find . -name '*drigs-*'"#
            ));
            assert_eq!(output, EXPECTED, "{edit} {path}");
        }
    }
}

#[test]
fn a_running_shell_script_is_not_changed_by_edits() {
    let project = Project::new();
    for shell in ["bash", "sh"] {
        let padding = "#".repeat(20_000);
        project.write("job.sh", &format!("#!/bin/{shell}\n: >job.sh\n{padding}\necho complete\n"));
        assert_eq!(project.run("job job.sh"), "complete\n");
    }
}

#[test]
fn names_traces_and_errors_are_the_same_as_by_hand() {
    let project = Project::new();
    for text in [
        "#!/bin/bash -x\necho $0 $BASH_SOURCE $LINENO $-\nprintenv BASH_SOURCE\nset -u\necho $unset\n",
        // The errors of sh also name the snapshot that it reads.
        "#!/bin/sh -\necho $0 $# $1\nno-such-command 2>&1 | sed 's|: /.*job:|:|'\nexit 3\n",
        "#!/usr/bin/env python3\n'doc'\nimport sys\nprint(__doc__, sys.argv, sys.path[0], sorted(globals()), flush=True)\nsys.exit('bad')\n",
    ] {
        project.write("it's a job", text);
        let by_hand = project.run("chmod +x it*; ./it* -c || echo $?");
        assert_eq!(project.run("job it* -- -c || echo $?"), by_hand);
    }
}

#[test]
fn the_text_of_a_shell_script_is_not_an_argument() {
    let project = Project::new();
    for shell in ["bash", "sh"] {
        project.write("job.sh", &format!("#!/bin/{shell}\nKEY=private\ncat /proc/$$/cmdline; :\n"));
        let output = project.run("job job.sh");
        assert!(output.contains(shell) && !output.contains("private"), "{output}");
    }
}

#[test]
fn line_endings_and_byte_order_marks_make_no_difference() {
    let project = Project::new();
    let text = "#!/bin/bash\n#SBATCH -J train\nset -e\necho $0 \\\n $SLURM_JOB_NAME\n";
    for text in [text.replace('\n', "\r\n"), text.replace('\n', "\r"), format!("\u{feff}{text}")] {
        project.write("job.sh", &text);
        assert_eq!(project.run("job job.sh"), "~/job.sh train\n", "{text:?}");
    }
}

#[test]
fn a_script_without_its_directory_still_runs_from_a_file() {
    let project = Project::new();
    project.write("src/job.sh", "#!/bin/bash\n[[ $0 == \"$BASH_SOURCE\" ]] && head -1 \"$0\"\n");
    assert_eq!(project.run("job - <src/job.sh"), "#!/bin/bash\n");
    project.run("drigs submit --hold src/job.sh; rm -r src; drigs release 2");
    let output = project.run("finish 2");
    assert!(
        output.contains("its directory is missing") && output.ends_with("\n#!/bin/bash\n"),
        "{output}"
    );
}

#[test]
fn all_ranks_share_one_copy() {
    let project = project();
    project.write("src/job.pl", PERL);
    let output = project.run("job --backend distributed --ranks 3 src/job.pl x");
    assert_eq!(output.matches("trained found x").count(), 3, "{output}");
}

#[test]
fn startup_files_of_bash_find_themselves() {
    let project = Project::new();
    project.write(".bash_profile", "echo \"${BASH_SOURCE[0]}\"\n");
    for (option, variable) in [("-l", "HOME=$PWD"), ("", "BASH_ENV=$PWD/.bash_profile")] {
        project.write("src/job.sh", &format!("#!/bin/bash {option}\ndirname \"$BASH_SOURCE\"\n"));
        let output = project.run(&format!("job -e \"{variable}\" src/job.sh"));
        assert!(output.ends_with("~/.bash_profile\nsrc\n"), "{output}");
    }
}
