# This part of tools/setup.sh builds the packager nFPM from its Go module, because Debian 12 lacks it.
# shellcheck shell=bash disable=SC2154

nfpm_version=v2.48.0
nfpm_go=1.26.4 # what its go.mod asks for

lacks_nfpm() {
    [[ -n ${wants[nfpm]:-} ]] && ! stamp_is build/.nfpm "$nfpm_version"
}

plan_nfpm() {
    ! lacks_nfpm || announce "build with Go into build/bin" "nFPM $nfpm_version"
}

build_nfpm() { # DIRECTORY
    source tools/go.sh
    pip_python=build/tools/bin/python use_go <(echo "go $nfpm_go")
    say "building nFPM, which takes some minutes"
    GOBIN=$1 "$go" install -ldflags=-s "github.com/goreleaser/nfpm/v2/cmd/nfpm@$nfpm_version" 2>build/nfpm.log ||
        die "$(tail -n 20 build/nfpm.log)"
}

provide_nfpm() (
    lacks_nfpm || exit 0
    use_entry nfpm "$nfpm_version" "$host_arch"
    fill_entry build_nfpm
    cp "$entry/nfpm" build/bin
    echo "$nfpm_version" >build/.nfpm
)
