# shellcheck shell=bash
# Transfers to and from a bucket.

# A bucket has no hard links, and no attributes of directories.
files_of() { describe "$1" '%l' | grep -v '^\./[^ ]*$' && find "$1" -type f -printf '%P %m %T@\n' | sort; }

objects() {
    define_tiers
    make_tree tree
    transfer ./tree bb:/tree
    transfer --broadcast bb:/tree archive:/run ./tee
    transfer "s3://$BUCKET/site/4242/run" bfs:/back
    same "$(files_of "$BFS/back")" "$(files_of tree)"
    same "$(describe tee)" "$(describe tree)"
    transfer archive:/run/large@ranges=9000000+3,0+2 ./part
    cmp part <(head -c 9000003 tree/large | tail -c 3 && head -c 2 tree/large)
    transfer --in-transit cat bb:/tree/large archive:/streamed/
    transfer archive:/streamed/large ./streamed
    cmp streamed tree/large
    same "$(bbctl transfer --json --wait --update ./tree archive:/run | jq .transfer.files_skipped)" 7

    fails 1 'exit status' transfer --in-transit "sh -c 'cat; false'" ./tree/sparse archive:/streamed/large
    transfer archive:/streamed/large ./streamed
    cmp streamed tree/large
    foreign_keys
    install -m 600 /dev/null private
    setfacl -m u:4300:rw private
    fails 0 'lacks the attribute' bbctl transfer --wait ./private archive:/private
    transfer archive:/private ./private-back
    same "$(stat -c %a private-back)" 600
    fails 1 'No such file' transfer archive:/absent ./absent
    AWS_ACCESS_KEY_ID=wrong fails 1 'cannot read' transfer archive:/run ./refused
    same "$(bbctl ops list --all --json | grep -cF "$AWS_SECRET_ACCESS_KEY" || true)" 0
}

# put KEY [DATA]: the server may normalize the key, or refuse it.
put() {
    curl -s --noproxy '*' --path-as-is --aws-sigv4 "aws:amz:$AWS_REGION:s3" --output /dev/null \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        --request PUT --data-binary "${2-data}" "$AWS_ENDPOINT_URL/$BUCKET/site/4242/$1"
}

# Objects that another program has stored, also below the key of a symbolic link.
foreign_keys() {
    mkdir -p linked outside inner
    ln -s "$HOME/outside" linked/link
    transfer ./linked archive:/keys
    for key in plain link/file a/../../../escaped %2E%2E/escaped /rooted; do put "keys/$key"; done
    transfer archive:/keys ./inner/keys || true
    same "$(cat inner/keys/plain)" data
    same "$(find outside inner -mindepth 1 -not -path 'inner/keys*'; find . -name escaped -not -path './inner/keys/*')" ""
}

# The unfinished uploads of the bucket.
uploads() {
    curl -s --noproxy '*' --aws-sigv4 "aws:amz:$AWS_REGION:s3" \
        --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" --header 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \
        "$AWS_ENDPOINT_URL/$BUCKET?uploads=" | grep -o '<UploadId>[^<]*'
}

resumed_upload() {
    local id upload
    random 30000000 resumed
    id=$(bbctl transfer --in-transit "sh -c 'cat; touch sent; until [ -e go ]; do sleep 0.1; done'" \
        --bandwidth 10MB ./resumed archive:/resumed)
    await test -e sent
    upload=$(uploads)
    movers | xargs kill -TERM
    await has_no_mover
    rm sent
    bbctl ops wait "$id" &
    await test -e sent
    same "$(uploads)" "$upload"
    touch go
    wait $!
    transfer archive:/resumed ./resumed-back
    cmp resumed resumed-back
}

# With so little memory, the parts are streamed, as those of a huge file are.
streamed_upload() {
    random 40000000 whole
    bbctl cp whole bb:/whole
    await has_no_mover
    BB_MOVER_MEMORY=64MiB transfer bb:/whole archive:/large/whole
    transfer archive:/large/whole ./whole-back
    cmp whole whole-back
}

has_draft() { [[ -n $(find "$1" -name '.bbtransfer-*') ]]; }

# A temporary file is larger than its object once it records its progress.
has_mark() { [[ -n $(find "$1" -name '.bbtransfer-*' -size +40000000c) ]]; }

# interrupt_download SIGNAL DIRECTORY: sets `id`.
interrupt_download() {
    mkdir "$2"
    id=$(bbctl transfer --bandwidth 1500KB archive:/large "./$2")
    # The second part does not arrive in time, so the pause must record the first.
    await has_draft "$2"
    bbctl ops limit "$id" --bandwidth 10KB
    await has_mark "$2"
    movers | xargs kill "-$1"
    await has_no_mover
}

finish_download() {
    bbctl ops limit "$id" --bandwidth none
    bbctl ops wait "$id"
    cmp whole "$1/whole"
    has_no_temporary
}

has_resumed() { cmp -sn 8388608 whole "$1"/.bbtransfer-*-0-2-*; }

resumed_download() {
    interrupt_download TERM kept
    # At this rate, only the earlier attempt can supply the first part in time.
    bbctl ops wait "$id" &
    await has_resumed kept
    finish_download kept
}

unusable_downloads() {
    interrupt_download KILL damaged
    echo damage | dd of="$(echo damaged/.bbtransfer-*)" conv=notrunc status=none
    finish_download damaged
    interrupt_download TERM replaced
    random 40000000 whole
    put large/whole @whole
    finish_download replaced
}

# The checksums of a huge hole must leave the mover time to notice a cancellation.
cancelled_hole() {
    truncate -s 4T hole
    id=$(bbctl transfer ./hole archive:/hole)
    await uploads
    bbctl ops cancel "$id"
    await has_no_mover
    same "$(uploads || true)" ""
    rm hole
}

many_objects() {
    define_tiers
    mkdir many
    for name in {1..2100}; do echo "$name" >"many/$name"; done
    transfer ./many archive:/many
    transfer archive:/many bb:/many
    transfer bb:/many ./many-back
    diff -r many many-back
}

interrupt_objects() {
    make_files
    bbctl transfer --bandwidth 2MB ./files archive:/files >slow
    await has "$(cat slow)" '.files_done == 6 and .bytes_done > 10000000'
    movers | xargs kill -KILL
    bbctl ops limit "$(cat slow)" --bandwidth none
}

resume_objects() {
    bbctl ops wait "$(cat slow)"
    same "$(field "$(cat slow)" .files_skipped)" 6
    transfer archive:/files ./files-back
    diff -r files files-back
}
