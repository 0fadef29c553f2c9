//! Tests of job file errors and job scripts.

use super::*;

#[test]
fn job_file_errors_have_locations() {
    file(
        "name: x\nresources:\n  gpuz: 2",
        expect!["job.yaml:3:3: unknown key `gpuz`; did you mean `gpus`?"],
    );
    file("nmae: x", expect!["job.yaml:1:1: unknown key `nmae`; did you mean `name`?"]);
    file(
        "gpus: 2",
        expect![
            "job.yaml:1:1: unknown key `gpus` in this section; the key belongs under `resources`"
        ],
    );
    file(
        "entrypoint: ls",
        expect![
            "job.yaml:1:1: unknown key `entrypoint` in this section; the key belongs under `execution`"
        ],
    );
    file(
        "resources: {queue: x}",
        expect![
            "job.yaml:1:13: unknown key `queue` in this section; the key belongs at the top level of the job file"
        ],
    );
    file(
        "stop: {colour: red}",
        expect!["job.yaml:1:8: unknown key `colour`; valid keys: grace, signal"],
    );
    file(
        "resources: {gpus: two}",
        expect!["job.yaml:1:19: `two` is not a whole number of 0 or more"],
    );
    file(
        "resources: {gpus: -1}",
        expect!["job.yaml:1:19: `-1` is not a whole number of 0 or more"],
    );
    file(
        "resources: {gpus: 1.5}",
        expect!["job.yaml:1:19: `1.5` is not a whole number of 0 or more"],
    );
    file(
        "resources: {memory: 5 apples}",
        expect![[
            r#"job.yaml:1:21: `5 apples` is invalid: expected an amount of memory (such as 512M, 16GB or 1.5T)"#
        ]],
    );
    file(
        "resources: {memory: 1G, memory_bytes: 5}",
        expect!["job.yaml:1:25: `memory_bytes` conflicts with `memory`; keep one"],
    );
    file("resources: 5", expect!["job.yaml:1:12: expected a mapping, found a number"]);
    file("name: [a]", expect!["job.yaml:1:7: expected a single value, found a list"]);
    file("name: {a: b}", expect!["job.yaml:1:7: expected a single value, found a mapping"]);
    file("gpu_sharing: maybe", expect!["job.yaml:1:14: expected true or false, found a string"]);
    file(
        "execution: {entrypoint: ls, env: [A]}",
        expect!["job.yaml:1:34: expected a mapping, found a list"],
    );
    file(
        "execution: {entrypoint: ls, env: {A: }}",
        expect![[r#"job.yaml:1:36: `A` has no value; write "" for an empty string"#]],
    );
    file(
        "execution: {entrypoint: ls, env: {A: \"1\\n2\"}}",
        expect!["job.yaml:1:34: the value of `A` contains a line break"],
    );
    file(
        "execution: {entrypoint: ls, env: {A: \"\\0\"}}",
        expect!["job.yaml:1:34: the value of `A` contains a NUL byte"],
    );
    file("execution: {entrypoint: \"ls 'x\"}", expect!["job.yaml:1:25: unclosed quote"]);
    file("execution: {entrypoint: []}", expect!["job.yaml:1:25: the command is empty"]);
    file("execution: {entrypoint: ''}", expect!["job.yaml:1:25: the command is empty"]);
    file("execution: {entrypoint: ls}\nname: ''", expect!["job.yaml:2:7: the job's name is empty"]);
    file(
        "execution: {entrypoint: ls}\narray: 0-1000000",
        expect!["job.yaml:2:8: the array's 1000001 tasks exceed the limit of 1000000"],
    );
    file(
        "execution: {entrypoint: ls}\ndepends_on:\n - 12\n - afterok:x",
        expect!["job.yaml:4:4: `x` in `afterok:x` is not a job or task id (such as 12 or 12.3)"],
    );
    file(
        "execution: {entrypoint: ls, backend: slurm}",
        expect!["job.yaml:1:38: `slurm` is not a backend: native, docker or distributed"],
    );
    file(
        "execution: {entrypoint: ls, backend: docker}",
        expect!["job.yaml:1:38: the docker backend requires a container image"],
    );
    file(
        "execution: {entrypoint: ls}\nretry: {max: 2, on: [never]}",
        expect![[
            r#"job.yaml:2:22: `never` is not a retry condition: failure, signal, oom, host-oom, vram-oom, vram-limit, timeout, start-failed or exit:CODE"#
        ]],
    );
    file(
        "distribution: {master_port: 70000}",
        expect!["job.yaml:1:29: `70000` is not a port (1 to 65535)"],
    );
    file(
        "name: x",
        expect![[
            r#"job.yaml: nothing to run: give the command after `--`, a script, or a file with `execution.entrypoint`"#
        ]],
    );
    file("", expect!["job.yaml: the job file is empty; a job needs `execution.entrypoint`"]);
    file("- a", expect!["job.yaml:1:1: expected a mapping, found a list"]);
    file("name: x\nname: y", expect!["job.yaml:2:1: duplicate mapping key: name"]);
    file("name: 'x", expect!["job.yaml:1:7: unclosed quote"]);
    file("a: b: c", expect!["job.yaml:1:5: mapping values are not allowed in this context"]);
    file(&"x".repeat(2 << 20), expect!["job.yaml: the file is 2M; the limit is 1M"]);
}

#[test]
fn scripts() {
    script(
        "#!/bin/bash\n#DRIGS -G 2 -t 1h\n#DRIGS --mem 4G -e HF_HOME\n\necho hi\n#DRIGS -c 9\n",
        expect![[r##"
            command = ["/bin/bash","-c","#!/bin/bash\n#DRIGS -G 2 -t 1h\n#DRIGS --mem 4G -e HF_HOME\n\necho hi\n#DRIGS -c 9\n","job.sh","a b","--lr=1"]
            env.DRIGS_DEFAULT_CPUS = "1"
            env.HF_HOME = "/data/hf"
            name = "job.sh"
            request.gpus.count = 2
            request.memory = 4294967296
            time_limit = "3600s"
        "##]],
    );
    script(
        "echo no interpreter\n",
        expect![[r#"
        command = ["/bin/sh","-c","echo no interpreter\n","job.sh","a b","--lr=1"]
        name = "job.sh"
    "#]],
    );
    script(
        "#!/usr/bin/env python3\n#DRIGS -J ada # why\nprint(1)\n",
        expect![[r##"
        command = ["/bin/sh","-c","f=$(mktemp) && printf %s \"$1\" >\"$f\" && exec 3<\"$f\" && rm -f \"$f\" && shift && exec \"$@\" || exit 126","job.sh","#!/usr/bin/env python3\n#DRIGS -J ada # why\nprint(1)\n","/usr/bin/env","python3","/dev/fd/3","a b","--lr=1"]
        name = "ada"
    "##]],
    );
    script(
        "#!/usr/bin/env -S bash -eu\nls",
        expect![[r##"
        command = ["/usr/bin/env","-S bash -eu","-c","#!/usr/bin/env -S bash -eu\nls","job.sh","a b","--lr=1"]
        name = "job.sh"
    "##]],
    );
    script(
        "#!/bin/sh\n\n#DRIGS --gpuz 2\nls",
        expect![[
            r#"bin/job.sh:3: unexpected argument '--gpuz' found; a similar argument exists: '--gpus'"#
        ]],
    );
    script(
        "#!/bin/sh\n#DRIGS --mem 3x\nls",
        expect![[
            r#"bin/job.sh:2: --mem: `3x` is invalid: expected an amount of memory (such as 512M, 16GB or 1.5T)"#
        ]],
    );
    script(
        "#!/bin/sh\n#DRIGS -N 2 -G 3\nls",
        expect![[
            r#"bin/job.sh:2: --gpus: 3 GPUs cannot be split evenly over 2 nodes; set the GPUs per node"#
        ]],
    );
    script("#!/bin/sh\n#DRIGS -J 'x\nls", expect!["bin/job.sh:2: unclosed quote"]);
    script("#!/bin/sh\n#DRIGS ls\nls", expect!["bin/job.sh:2: unexpected argument 'ls' found"]);
    script(
        &format!("#!/bin/sh\n{}", "x".repeat(200_000)),
        expect!["bin/job.sh: the script is 195.3K; the limit is 128K"],
    );
}

#[test]
fn flags_override_directives() {
    let below =
        read_script("job.sh", "#!/bin/sh\n#DRIGS -G 1 -t 1h -e A=1 -e B=1\nls", &[], &environment);
    let words = ["-t", "2h", "-e", "A=2"].map(String::from);
    let above = SpecFlags::from_directive(&words, &Span::new("line")).unwrap();
    let above = above.into_draft(&environment, Span::new).unwrap();
    let spec = above.over(below.unwrap().draft).finish(&context());
    expect![[r##"
        command = ["/bin/sh","-c","#!/bin/sh\n#DRIGS -G 1 -t 1h -e A=1 -e B=1\nls","job.sh"]
        env.A = "2"
        env.B = "1"
        env.DRIGS_DEFAULT_CPUS = "1"
        name = "job.sh"
        request.gpus.count = 1
        time_limit = "7200s"
    "##]]
    .assert_eq(&summarize(spec));
}

/// Test threads have the same small stack as the controller threads that parse untrusted job files.
#[test]
fn deep_nesting_and_alias_bombs_are_rejected() {
    let aliases = (1..30).fold(String::from("a0: &a0 [x, x]\n"), |text, number| {
        let last = number - 1;
        format!("{text}a{number}: &a{number} [*a{last}, *a{last}, *a{last}, *a{last}]\n")
    });
    for text in ["- ".repeat(100_000), "[".repeat(100_000), "{a: ".repeat(100_000), aliases] {
        let error = read_request("body", &text).unwrap_err().to_string();
        assert!(error.ends_with("nested too deeply or expands too many YAML aliases"), "{error}");
    }
}

#[test]
fn a_byte_order_mark_is_ignored() {
    let decode = |text: &str| drigs_core::model::text::decode(text.as_bytes()).unwrap();
    file(
        &decode("\u{feff}name: x\nresources: {gpus: 2}\nexecution: {entrypoint: ls}"),
        expect![[r#"
            command = ["ls"]
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "x"
            request.gpus.count = 2
        "#]],
    );
    script(
        &decode("\u{feff}#!/bin/bash\n#DRIGS -G 2\ntrue"),
        expect![[r##"
            command = ["/bin/bash","-c","#!/bin/bash\n#DRIGS -G 2\ntrue","job.sh","a b","--lr=1"]
            env.DRIGS_DEFAULT_CPUS = "1"
            name = "job.sh"
            request.gpus.count = 2
        "##]],
    );
}
