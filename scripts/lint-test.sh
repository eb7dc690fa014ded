#!/usr/bin/env bash
# Tests scripts/lint.sh on a small source tree, with correct and faulty files in each language.

# shellcheck source=scripts/common.sh
source "$(dirname "$0")/common.sh"

scripts/setup.sh linters go java gcc
tree=$(mktemp -d)
trap 'rm -rf "$tree"' EXIT
cp --parents scripts/{common,setup,lint,javac}.sh .python-version .gitignore ruff.toml biome.json pyrightconfig.json "$tree"
cd "$tree"

# write FILE LINE...
write() {
    mkdir -p "$(dirname "$1")"
    printf '%s\n' "${@:2}" > "$1"
}

older() {
    write "$@"
    echo "$1" >> scripts/older-files.txt
}

# expect_failure TEXT...: the linters must fail, and print each text.
expect_failure() {
    local output text
    ! output=$(scripts/lint.sh 2>&1) || fail "the linters passed, but should have reported: $*"
    for text in "$@"; do
        [[ $output = *"$text"* ]] || fail "the linters did not report \"$text\":"$'\n'"$output"
    done
}

# Errors in older files, in ignored files and in the types of tests do not count.
older "a b/old.py" 'import os' 'VALUE: int = "text"'
older "a b/old.js" '/** @type {number} */' 'export var value = "text"'
older "a b/old.sh" 'cd /nowhere'
older "a b/old.go" 'package example' 'import "fmt"' 'func Old() { fmt.Printf("%d", "text") }'
older "a b/Old.java" 'class Old { static java.util.List values = new java.util.ArrayList(); }'
older broker/console/assets/old.js 'export var unused = 1 == 2'
write "a b/go.mod" 'module example' 'go 1.27'
write "a b/good.py" 'from old import VALUE' '' 'print(VALUE + 1)'
write "a b/good.js" "import { value } from './old.js';" '' 'process.exit(value);'
write "a b/package.json" '{ "dependencies": { "library": "1" } }'
write "a b/library.js" "export { value } from 'library';"
write "a b/good" '#!/bin/sh' 'echo good'
write "a b/good.go" 'package example'
write "a b/Good.java" 'class Good { int size = Old.values.size(); }'
write "c d/good.c" 'bool is_null(void *pointer) { return pointer == nullptr; }'
write broker/console/assets/good.js "document.title = 'good';"
write tests/untyped.py 'def untyped(value):' '    return value + len(1)'
write tests/untyped.js 'export const untyped = (value) => value;'
write target/ignored.py 'import os'
scripts/lint.sh || fail "the linters rejected correct files"

# Each of these files has an error that only one check finds.
faulty=()
faulty() {
    write "$@"
    faulty+=("${1##*/}")
}
faulty "tests/unused import.py" 'import os'
faulty "a b/unannotated.py" 'def double(value):' '    return 2 * value'
faulty "a b/unformatted.py" "print( 'text' )"
faulty "a b/mistyped.py" 'VALUE: int = "text"'
faulty "a b/python-script" '#!/usr/bin/env python3' 'import os'
faulty "tests/debugger statement.js" 'debugger;'
faulty "a b/unformatted.js" 'console.log( 1 )'
faulty "a b/mistyped.js" '/** @type {number} */' "export const value = 'text';"
faulty "a b/unannotated.js" 'export const same = (value) => value;'
faulty "a b/unresolved.js" "export { value } from './missing.js';"
faulty broker/console/assets/node.js 'process.exit(1);'
faulty "a b/property.css" 'a { colour: red; }'
faulty "a b/duplicate.json" '{ "key": 1, "key": 2 }'
faulty "a b/unchecked cd.sh" '#!/bin/sh' 'cd /nowhere'
faulty "a b/shell script" '#!/usr/bin/env bash' 'cd /nowhere'
faulty "a b/printf.go" 'package example' '' 'import "fmt"' '' 'func New() { fmt.Printf("%d", "text") }'
faulty "a b/unformatted.go" 'package  example'
faulty "a b/Raw.java" 'class Raw { java.util.List values; }'
faulty "c d/unused.c" 'int zero(int unused) { return 0; }'
write broker/console/assets/old.js 'export const broken = (;'
expect_failure "${faulty[@]}" broker/console/assets/old.js \
    "failed: ShellCheck, Ruff, Ruff format, Pyright, JavaScript syntax, Biome, tsc, Go, javac, GCC;"

rm "a b/old.py"
expect_failure "names files that do not exist" "a b/old.py"
