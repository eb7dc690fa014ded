#!/usr/bin/env bash
# lint.sh [format]: `make lint` checks the files that are not Rust, and `make fmt` formats them.
# Both skip the files in scripts/older-files.txt; see CONTRIBUTING.md#linters.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

OLDER_FILES=scripts/older-files.txt
OLDER_COMMIT=062762d31fce0166f03a4aac470013e5d6d73522
# Tests are linted, but need no types.
TESTS='^chaos-tests/|(^|/)tests?/|(^|/)test_[^/]*$|[-_.]test\.[a-z]+$'
JAVASCRIPT='\.[cm]?[jt]s$'
CONSOLE='^broker/console/'

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
failed=()

# Prints the tracked files and the untracked ones that are not ignored, also in a source archive.
repository_files() {
    local file git=(git)
    if [ ! -e .git ]; then
        git init --quiet --bare "$work/git"
        git=(git --git-dir="$work/git" --work-tree=.)
    fi
    "${git[@]}" ls-files -z --cached --others --exclude-standard | sort -zu | while IFS= read -r -d '' file; do
        [ ! -f "$file" ] || [ -L "$file" ] || echo "$file"
    done
}

# new_files PATTERN [INTERPRETER]: prints the new files whose path, or else whose `#!` line, matches.
new_files() {
    awk -v pattern="${1//\\/\\\\}" -v interpreter="${2:-}" '
        $0 ~ pattern { print; next }
        interpreter != "" && (getline line < ("./" $0)) > 0 && line ~ "^#!.*[/ ](" interpreter ")( |$)" { print }
        { close("./" $0) }' "$work/new"
}

# check NAME COMMAND...: runs the command with the files on the standard input, if there are any.
# A failure does not stop the other checks, so the command must not rely on `set -e`.
check() {
    local files
    mapfile -t files
    [ ${#files[@]} -eq 0 ] || "${@:2}" "${files[@]/#/./}" < /dev/null || failed+=("$1")
}

# ignoring_older DIRECTORY COMMAND...: runs a checker that also reports on the older files next to or imported by the
# new ones, and ignores those reports. The checker runs in DIRECTORY, and starts each report with the file and line.
ignoring_older() {
    (cd "$1" && "${@:2}") &> "$work/output" && return
    awk -v directory="$1/" '
        FILENAME == ARGV[1] { older["./" $0]; next }
        match($0, /^[^ \t].*\.(go|java|[cm]?[jt]s)(:[0-9]+:|\([0-9]+,)/) {
            file = $0
            sub(/(:[0-9]+:|\([0-9]+,).*/, "", file)
            sub(/^(vet: )?(\.\/)?/, "", file)
            # Go repeats a cached report with the absolute path of the checkout that first produced it.
            if (file ~ /^\//) while (!(("./" file) in older) && sub(/^[^\/]*\//, "", file)) {}
            is_older = (directory file) in older || ($0 ~ /^\// && ("./" file) in older)
            reports[is_older]++
            if (!is_older && directory != "./") print "In " directory ":"
        }
        !is_older { text = text $0 "\n" }
        END { if (reports[0] || !reports[1]) { printf "%s", text; exit 1 } }' "$OLDER_FILES" "$work/output"
}

# project_of FILE MANIFEST: prints the nearest directory above the file that has the manifest, or else ".".
project_of() {
    local directory=${1%/*}
    until [ "$directory" = . ] || [ -f "$directory/$2" ]; do directory=${directory%/*}; done
    echo "$directory"
}

# each_project MANIFEST COMMAND FILE...: runs `COMMAND PROJECT FILE...` for the files of each project.
each_project() {
    local file project files status=0
    local -A members
    for file in "${@:3}"; do members[$(project_of "$file" "$1")]+=$file$'\n'; done
    for project in "${!members[@]}"; do
        mapfile -t files <<< "${members[$project]%$'\n'}"
        "$2" "$project" "${files[@]}" || status=1
    done
    return $status
}

check_older_files() {
    local wrong
    wrong=$(grep -vxFf "$work/all" "$OLDER_FILES" | grep -v '^#' || true)
    [ -z "$wrong" ] || fail "$OLDER_FILES names files that do not exist; remove these lines:"$'\n'"$wrong"
    if [ -e .git ] && git ls-tree -r -z --name-only $OLDER_COMMIT 2> /dev/null | tr '\0' '\n' > "$work/commit"; then
        wrong=$(grep -vxFf "$work/commit" "$OLDER_FILES" | grep -v '^#' || true)
        [ -z "$wrong" ] || fail "$OLDER_FILES may only name files of commit $OLDER_COMMIT; remove these lines:"$'\n'"$wrong"
    else
        echo "SKIPPED comparing $OLDER_FILES with commit $OLDER_COMMIT: this copy lacks that commit"
    fi
}

# Node.js finds the errors that would stop a browser from loading a module, and runs nothing.
parse_modules() {
    local file status=0
    for file in "$@"; do
        node --input-type=module --check < "$file" 2> "$work/output" && continue
        awk -v file="$file" 'sub(/^\[stdin\]/, file) || !/^    at |^Node.js|^$/' "$work/output"
        status=1
    done
    return $status
}

# check_types LIBRARIES TYPES FILE... The packages of the projects are not installed, so their types are unknown.
check_types() {
    local manifests
    mapfile -t manifests < <(grep -E '(^|/)package\.json$' "$work/all")
    # shellcheck disable=SC2016 # This is JavaScript.
    node --eval 'for (const file of process.argv.slice(1))
        for (const name in require(`./${file}`).dependencies) console.log(`declare module "${name}";`)' \
        "${manifests[@]}" > "$work/packages.d.ts" || return
    ignoring_older . tsc --allowJs --checkJs --noEmit --strict --skipLibCheck --pretty false --target esnext \
        --module preserve --moduleDetection force --allowImportingTsExtensions --lib "$1" --types "$2" \
        --typeRoots "$TOOLS/node-linters/node_modules/@types" "$work/packages.d.ts" "${@:3}"
}

check_go() {
    scripts/setup.sh go || return
    local unformatted
    unformatted=$(gofmt -l "$@") || return
    [ -z "$unformatted" ] || echo "$unformatted: not formatted"
    each_project go.mod vet_go "$@" && [ -z "$unformatted" ]
}

# With -trimpath, the libraries come from the same cache as for `make compat`. A file outside a module stands alone.
vet_go() {
    local file status=0
    if [ -f "$1/go.mod" ]; then
        ignoring_older "$1" go vet -trimpath ./...
    else
        for file in "${@:2}"; do go vet "$file" || status=1; done
        return $status
    fi
}

check_java() {
    scripts/setup.sh java && each_project pom.xml lint_java "$@"
}

# The two disabled categories report on the jars of libraries.
lint_java() {
    local source_path
    source_path=$(dirname "${@:2}" | sort -u | tr '\n' :)$1/src/main/java:$1/src/test/java
    ignoring_older . scripts/javac.sh "$1" -Xlint:all,-path,-classfile -Werror -implicit:none -sourcepath "$source_path" "${@:2}"
}

# Some warnings need the optimizer.
check_c() {
    scripts/setup.sh gcc || return
    local file status=0
    for file in "$@"; do
        cc -std=c23 -Wall -Wextra -Werror -O2 -c -o "$work/object" "$file" || status=1
    done
    return $status
}

scripts/setup.sh linters
export PATH=$LINTER_PATH:$PATH RUFF_NO_CACHE=true
repository_files > "$work/all"
grep -vxFf "$OLDER_FILES" "$work/all" > "$work/new"
new_files '\.pyi?$' 'python[0-9.]*' > "$work/python"
new_files "$JAVASCRIPT|\.css$|\.jsonc?$" > "$work/web"
new_files "$JAVASCRIPT" | { grep -Ev "$TESTS" || true; } > "$work/typed"

case ${1:-} in
format)
    check Ruff ruff check --quiet --select I --fix < "$work/python"
    check Ruff ruff format --quiet < "$work/python"
    check Biome biome check --write --linter-enabled=false --no-errors-on-unmatched < "$work/web"
    check gofmt gofmt -w < <(new_files '\.go$')
    ;;
"")
    check_older_files
    check ShellCheck shellcheck --external-sources < <(new_files '\.(ba)?sh$' '(ba|da|k)?sh')
    check Ruff ruff check --quiet < <(grep -E "$TESTS" "$work/python")
    check Ruff ruff check --quiet --extend-select ANN < <(grep -Ev "$TESTS" "$work/python")
    check "Ruff format" ruff format --quiet --diff < "$work/python"
    check Pyright pyright --warnings --pythonpath "$TOOLS/python-linters/bin/python" < <(grep -Ev "$TESTS" "$work/python")
    check "JavaScript syntax" parse_modules < <(grep -E "$CONSOLE.*\.js$" "$work/all")
    check "Chinese server texts" node --test --test-reporter=dot < <(grep -E "$CONSOLE.*\.test\.mjs$" "$work/all")
    check Biome biome check --error-on-warnings --no-errors-on-unmatched < "$work/web"
    check tsc check_types esnext,dom "" < <(grep -E "$CONSOLE" "$work/typed")
    check tsc check_types esnext node < <(grep -Ev "$CONSOLE" "$work/typed")
    check Go check_go < <(new_files '\.go$')
    check javac check_java < <(new_files '\.java$')
    check GCC check_c < <(new_files '\.[ch]$')
    ;;
*) fail "usage: $0 [format]" ;;
esac
[ ${#failed[@]} -eq 0 ] || fail "these checks failed: $(printf '%s\n' "${failed[@]}" | uniq | paste -sd , | sed 's/,/, /g');" \
    "\`make fmt\` repairs the formatting"
