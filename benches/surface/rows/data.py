"""Uploads, resumes, snapshots, artifacts and datasets.

Each action runs on all trees through the command line. Python and HTTP get the large trees only for the first upload, the repeated
upload and the download, whose code the other actions share.
"""

from surface.inputs import TREES
from surface.model import Plain, Row, python, rows

LOOP = "for i in 1 2 3 4 5 6 7 8; do /bin/echo $i; done"
PYTHON_WAIT = "print(c.wait({}, check=True).job_id)"
TRUE = "execution: {entrypoint: ['true']}"


def cli_if_large(tree: str, candidates: list[Row]) -> list[Row]:
    return [row for row in candidates if tree == "code" or row.name.endswith("/cli")]


def copy(tree: str) -> Plain:
    return Plain("rsync -a", f"rsync -a ${tree}/ data")


def no_change(tree: str) -> Plain:
    return Plain("rsync finds no change", f"rsync -a ${tree}/ ${tree}_copy")


def first_run(tree: str, area: str = "upload", lab: str = "") -> list[Row]:
    return rows(
        f"{area}/first-run-{tree}", TREES[tree], copy(tree), f"job_sees $(<out) . ${tree}", lab=lab, cold=True,
        cli=f"cd ${tree}; finish --files . -- true",
        python=f"os.chdir('${tree}'); " + PYTHON_WAIT.format("c.submit('true', files='.')"),
        http=f'post_and_wait "{{files_handle: $(post_files ${tree}), {TRUE}}}"',
    )


def download(tree: str, area: str = "artifacts", lab: str = "") -> list[Row]:
    return rows(
        f"{area}/download-{tree}", TREES[tree], Plain("tar | tar", f"tar -C ${tree} -c . | tar -x"), f"same_tree data ${tree}", lab=lab,
        cli=f"drigs cp ${tree}_stored:data .",
        python=f"c.download('${tree}_stored', 'data')",
        http=f'api "jobs/${tree}_stored/artifacts/download?path=data" | tar -x',
    )


def uploads(tree: str) -> list[Row]:
    amount, sent = TREES[tree], f"${tree}_sent"
    submit = f"os.chdir('{sent}'); print(c.submit('true', files='.', extra={{'hold': True}}))"
    hold = f"cd {sent}; drigs submit --parsable --hold --files . -- true"
    sees = f"drigs release $(<out); job_sees $(<out) . ${tree}"
    sweep = "c.submit(['echo', '{i}'], files='.', sweep={'i': range(1, 9)})"
    cli_sweep = f"cd {sent}; finish --files . --sweep i=1,2,3,4,5,6,7,8 -- echo {{i}}"
    looped = Plain("rsync finds no change; shell loop", f"{no_change(tree).script}; {LOOP}")
    swept = f'equal "$(for i in 0 1 2 3 4 5 6 7; do drigs logs $(<out).$i; done)" "$(seq 8)"; job_sees $(<out).0 . ${tree}'
    return [
        *first_run(tree),
        *rows(f"upload/unchanged-{tree}", amount, no_change(tree), sees, cli=hold),
        *rows(f"upload/unchanged-{tree}", amount, no_change(tree), sees, python(submit), python=submit),
        *cli_if_large(tree, rows(
            f"upload/sweep-{tree}", amount, looped, swept, f"cd {sent}; finish --files . -- true",
            cli=cli_sweep, python=f"os.chdir('{sent}'); " + PYTHON_WAIT.format(sweep),
        )),
        *rows(f"upload/second-sweep-{tree}", amount, looped, swept, cli_sweep, cli=cli_sweep),
    ]


def resumes(tree: str) -> list[Row]:
    amount, kept = TREES[tree], f"drigs cp $(<out):data .; same_tree data ${tree}"
    write = f"-- cp -r ${tree} data"
    write_and_copy = Plain("cp -r; rsync -a", f"cp -r ${tree} written; rsync -a written/ data")
    return [
        *cli_if_large(tree, rows(
            f"resume/same-machine-{tree}", amount, no_change(tree), kept, f"cd $empty; finish --files . {write}", cold=True,
            cli="drigs rerun $job --resume --parsable --wait -- test -d data",
            python=PYTHON_WAIT.format("c.rerun('$job', 'test -d data', resume=True)"),
            http="post_and_wait '{execution: {entrypoint: test -d data}}' \"jobs/$job/rerun?resume=true\"",
        )),
        *rows(
            f"snapshot/store-{tree}", amount, write_and_copy, f"drigs cp --checkpoint $(<out):data .; same_tree data ${tree}", cold=True,
            cli=f"cd $empty; finish --files . --resumable {write}",
        ),
        *rows(
            f"artifacts/store-{tree}", amount, write_and_copy, kept, cold=True, cli=f"cd $empty; finish --files . --artifacts data {write}"
        ),
    ]


def reads(tree: str) -> list[Row]:
    amount, same = TREES[tree], f"same_tree data ${tree}"
    return [
        *download(tree),
        *cli_if_large(tree, rows(
            f"output-files/download-{tree}", amount, Plain("tar | tar", f"tar -C ${tree} -c . | tar -x"), same,
            cli=f"drigs cp ${tree}_left:data .", http=f'api "jobs/${tree}_left/output-files/download?path=data" | tar -x',
        )),
        *cli_if_large(tree, rows(
            f"artifacts/input-{tree}", amount, copy(tree), f"job_sees $(<out) data ${tree}",
            cli=f"cd $empty; finish --files . --input ${tree}_stored=. -- true",
            python=PYTHON_WAIT.format(f"c.submit('true', inputs='${tree}_stored=.', extra={{'empty_dir': True}})"),
            http=f'post_and_wait "{{inputs: \'${tree}_stored=.\', {TRUE}}}"',
        )),
    ]


def datasets(tree: str) -> list[Row]:
    amount, name = TREES[tree], f"${tree}_dataset"
    return [
        *cli_if_large(tree, rows(
            f"dataset/create-{tree}", amount, copy(tree), f"drigs dataset download new data; same_tree data ${tree}", cold=True,
            cli=f"drigs dataset create new ${tree}", python=f"c.create_dataset('new', '${tree}')",
            http=f"""api datasets --json '{{"name": "new", "files_handle": '"$(post_files ${tree})}}" """,
        )),
        *cli_if_large(tree, rows(
            f"dataset/use-{tree}", amount, Plain("ln -s", f"ln -s ${tree} data"), f"job_sees $(<out) data/ ${tree}",
            cli=f"finish --dataset {name}=data -- true", python=PYTHON_WAIT.format(f"c.submit('true', datasets='{name}=data')"),
            http=f'post_and_wait "{{datasets: {name}=data, {TRUE}}}"',
        )),
        *cli_if_large(tree, rows(
            f"dataset/download-{tree}", amount, Plain("tar | tar", f"tar -C ${tree} -c . | tar -x"), f"same_tree data ${tree}",
            cli=f"drigs dataset download {name} data", python=f"c.download_dataset('{name}', 'data')",
            http=f"mkdir data; api datasets/{name}/download | tar -C data -x",
        )),
    ]


ROWS = [
    *(row for area in (uploads, resumes, reads, datasets) for tree in TREES for row in area(tree)),
    *rows(
        "upload/edited-bytes", TREES["bytes"], Plain("rsync finds one new file", "echo $RANDOM >edit; rsync -a $bytes/ edit $bytes_copy"),
        "drigs logs $(<out) | cmp - edit", "echo $RANDOM >edit",
        cli='edit=$PWD/edit; cd $bytes_sent; finish --files . --files "$edit" -- cat edit',
    ),
    *rows(
        "upload/project", TREES["code"], Plain("rsync finds no change; python3", f"{no_change('code').script}; python3 -c 'print(1)'"),
        "drigs logs $(<out) | grep -x 1", "cd $project; drigs run --project -e UV_OFFLINE=1 -- true", needs="uv",
        cli="cd $project; finish --project -e UV_OFFLINE=1 -- python -c 'print(1)'",
        python="os.chdir('$project'); "
        + PYTHON_WAIT.format("c.submit(['python', '-c', 'print(1)'], project=True, env={'UV_OFFLINE': '1'})"),
    ),
    *rows(
        "snapshot/restore-bytes", TREES["bytes"], copy("bytes"), "drigs cp $(<out):data .; same_tree data $bytes",
        cli="drigs rerun $bytes_snapshot --resume --from-snapshot --parsable --wait -- test -d data",
    ),
    *rows(
        "artifacts/list", TREES["files"], Plain("find -ls", "find $files -ls"), r"matches $n '[0-9]\.dat'",
        cli="drigs artifacts --limit 100000 $files_stored",
        python="for it in c.artifacts('$files_stored'): print(it.path)",
        http='for ((i = 0; i < n + n / 50; i += 1000)); do api "jobs/$files_stored/artifacts?limit=1000&offset=$i"; done',
    ),
    *rows(
        "artifacts/one-of-files", TREES["files"], Plain("cat", "cat $files/part39/3999.dat"), "cmp out $files/part39/3999.dat",
        cli="drigs cp $files_stored:data/part39/3999.dat -",
        python="sys.stdout.buffer.write(c.read_artifact('$files_stored', 'data/part39/3999.dat'))",
        http='api "jobs/$files_stored/artifacts/download?path=data/part39/3999.dat"',
    ),
    *first_run("bytes", "tls", lab="tls")[:1],
    *download("bytes", "tls", lab="tls"),
]
