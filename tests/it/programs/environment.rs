//! What a job gets from its submitter and from its worker.

use expect_test::expect;

use super::Project;

const ACTIVATE: &str = "python3 -m venv --without-pip venv; . venv/bin/activate";

#[test]
fn the_active_venv_is_used_or_the_job_is_refused() {
    let project = Project::new();
    project.write("job.sh", "#!/bin/bash\n#DRIGS -t 5m\ncommand -v python3\n");
    let run = |commands: &str| project.run(&format!("{ACTIVATE}; {commands}"));
    assert_eq!(run("job job.sh"), "~/venv/bin/python3\n");
    assert_eq!(run("job --export ALL job.sh"), "~/venv/bin/python3\n");
    assert_eq!(run("job -- python -c 'import sys; print(sys.prefix)'"), "~/venv\n");
    assert!(!run("job --export NONE job.sh").contains('~'));
    assert_eq!(run("job -e PATH=/usr/bin:/bin -- printenv PATH"), "/usr/bin:/bin\n");
    for damage in ["rm -r venv", "ln -sf /nowhere venv/bin/python"] {
        let output = run(&format!("{damage}; ! job job.sh"));
        assert!(
            output.contains("Python environment") && output.contains("-e VIRTUAL_ENV="),
            "{output}"
        );
    }
}

/// A notice in the output is easy to miss (flux-framework/flux-core#2679).
#[test]
fn a_job_whose_venv_vanishes_fails() {
    let commands = "drigs submit --hold -- true; rm -r venv; drigs release 1; ! drigs wait 1";
    let output = Project::new().run(&format!("{ACTIVATE}; {commands}"));
    assert!(output.contains("FAILED") && output.contains("~/venv"), "{output}");
}

#[test]
fn likely_typos_are_questioned_and_still_submitted() {
    let project = Project::new();
    project.write("job.sh", "#!/bin/sh\n#DRIGS --hold --mem 16\n");
    for (arguments, expected) in [
        ("job.sh --dry-run -G 1", "warning: --dry-run and -G after `job.sh` will go to the script"),
        ("job.sh", "warning: job.sh:2: --mem 16 has no unit"),
        ("--gpu-mem 24 -- true", "did you mean 24G?"),
        ("--sweep 'size=[1,2],[3,4]' -- true", "warning: the value `[1` of"),
        ("--artifacts out,logs -- true", "warning: --artifacts: `out,logs` is one path"),
    ] {
        let output = project.run(&format!("drigs submit --hold {arguments}"));
        assert!(output.contains(expected) && output.contains("submitted job"), "{output}");
    }
}

#[test]
fn an_active_conda_environment_is_not_activated_again() {
    let project = Project::new();
    project.write("ml/etc/conda/activate.d/cuda.sh", "export CUDA_HOME=$CONDA_PREFIX\n");
    project.write("ml/bin/tool", "#!/bin/sh\necho $CONDA_PREFIX $CUDA_HOME\n");
    let shell = "export CONDA_PREFIX=$PWD/ml PATH=$PWD/ml/bin:$PATH CUDA_HOME=/changed";
    let output = project.run(&format!("chmod +x ml/bin/tool; {shell}; job -- tool"));
    assert_eq!(output, "~/ml /changed\n");
}

#[test]
fn export_all_passes_variables_and_functions_but_not_the_token() {
    let project = Project::new();
    project.write(
        "job.sh",
        "#!/bin/bash\n#SBATCH --export=ALL,SEED=2\necho \"$WORDS\" $SEED\ngreet 2>&-\nenv >env\n",
    );
    let setup = r"greet() { echo hello; }; export -f greet; export WORDS=$'50%\nb' SEED=1 COPY=$DRIGS_TOKEN";
    assert_eq!(project.run(&format!("{setup}; job job.sh")), "50%\nb 2\nhello\n");
    assert!(!project.run("cat env; drigs inspect 1 -o json").contains(&project.lab.token));
    assert_eq!(project.run(&format!("{setup}; job --export NONE job.sh")), "\n");
}

#[test]
fn files_are_created_with_the_submitters_umask() {
    let commands = "umask 077; job -- touch private; umask 002; job -- touch shared; stat -c %a private shared";
    assert_eq!(Project::new().run(commands), "600\n664\n");
}

#[test]
fn the_workers_library_path_and_proxy_reach_jobs() {
    let env = [("LD_LIBRARY_PATH", "/opt/driver"), ("https_proxy", "http://proxy.invalid:3128")];
    let project = Project::with_workers("1", &env);
    project.write("job.sh", "echo $LD_LIBRARY_PATH $https_proxy\n");
    assert_eq!(project.run("job job.sh"), "/opt/driver http://proxy.invalid:3128\n");
    assert_eq!(project.run("job -e LD_LIBRARY_PATH=/own -e HTTPS_PROXY= job.sh"), "/own\n");
    let captured = project.run("LD_LIBRARY_PATH=/own https_proxy= job --export ALL job.sh");
    assert_eq!(captured, "/own:/opt/driver\n");
}

#[test]
fn the_users_master_port_holds() {
    let project = Project::with_workers("2", &[]);
    project.run("job -N 2 -e MASTER_PORT=29999 -- printenv MASTER_PORT");
    assert_eq!(project.run("drigs logs --node 0 1; drigs logs --node 1 1"), "29999\n29999\n");
}

#[test]
fn a_root_worker_with_a_strict_umask_runs_jobs_of_other_users() {
    if !rustix::process::geteuid().is_root() {
        return test_support::skip("needs root");
    }
    let project = Project::new();
    project.write("note", "hello\n");
    project.write("job.sh", "#!/bin/bash\ncat \"$(dirname \"$0\")/note\"\nid -un >/dev/stderr\n");
    project.write("prolog", "#!/bin/sh\n[ -z \"$VIRTUAL_ENV\" ] && [ $(umask) = 0022 ]\n");
    let output = project.run(
        r#"chmod +x prolog
        (umask 077; exec drigs worker --join "$DRIGS_CONTROLLERS" --name strict --data-dir "$PWD/a/b/worker" \
            --gpus none --limits false --run-as nobody --prolog "$PWD/prolog" >worker.log 2>&1) &
        trap "kill $!; wait" EXIT
        timeout 60 sh -c 'until drigs workers 2>&1 | grep -q strict; do sleep 0.1; done'
        mkdir venv; export VIRTUAL_ENV=$PWD/venv; umask 0
        job -l worker=strict --files note job.sh; job -l worker=strict job.sh"#,
    );
    assert_eq!(output, "hello\nnobody\nhello\nnobody\n");
}

#[test]
fn a_dry_run_prints_the_resolved_job_without_values() {
    let project = Project::new();
    project.write("job.sh", "#!/bin/bash\r#DRIGS -J train -t 4h -G 1\recho hello\r");
    expect![[r#"
        dry run: would submit 1 task to queue default
        Name         train
        Command      /bin/bash job.sh 'a b'
        Resources    1 CPU, 1 GPU
        Time limit   4h
        Directory    ~
        Python env   ~/venv
        Variables    KEY
    "#]]
    .assert_eq(&project.run(&format!(
        "{ACTIVATE}; drigs submit --dry-run -e KEY=secret job.sh 'a b' | sed '/^Not exported/d; s/^Variables .*KEY.*/Variables    KEY/'"
    )));
    project.write("two.yaml", "name: a\nexecution: {entrypoint: nproc | cat}\n");
    let output = project.run("iconv -t UTF-16 two.yaml | drigs submit --dry-run -");
    assert!(output.contains("Command      nproc | cat\nShell "), "{output}");
    project.write("job.YAML", "name: a\nexecution: {entrypoint: [nproc], env: {KEY: secret}}\n");
    let json = project.run("drigs submit --dry-run -o json job.YAML");
    assert!(json.contains("nproc") && json.contains("KEY") && !json.contains("secret"), "{json}");
}

#[test]
fn the_submission_warns_about_a_replaced_variable() {
    let output = Project::new()
        .run("job -e CUDA_VISIBLE_DEVICES=3 -- sh -c 'echo \"[$CUDA_VISIBLE_DEVICES]\"'");
    assert!(
        output.contains("your CUDA_VISIBLE_DEVICES is ignored") && output.ends_with("\n[]\n"),
        "{output}"
    );
}
