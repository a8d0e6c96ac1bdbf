/* This file has the little JSON support that the stub needs: finding a member of an object, and writing a string. */
#include <stdio.h>
#include <string.h>

#include "stub.h"

static size_t skip_blank(const uint8_t *text, size_t len, size_t at)
{
    while (at < len && (text[at] == ' ' || text[at] == '\t' || text[at] == '\n' || text[at] == '\r'))
        at++;
    return at;
}

/* Return the index after the string whose first quote is at `at`; len if the string never ends. */
static size_t skip_string(const uint8_t *text, size_t len, size_t at)
{
    for (at++; at < len; at++) {
        if (text[at] == '\\')
            at++;
        else if (text[at] == '"')
            return at + 1;
    }
    return len;
}

/* Return the index of the last value at `key` of the outermost object; len if there is none. */
size_t find_member(const uint8_t *text, size_t len, const char *key)
{
    const size_t key_len = strlen(key);
    size_t depth = 0, at = 0, found = len;

    while (at < len) {
        const uint8_t byte = text[at];
        if (byte == '{' || byte == '[') {
            depth++;
            at++;
        } else if (byte == '}' || byte == ']') {
            if (depth <= 1)
                break;
            depth--;
            at++;
        } else if (byte != '"') {
            at++;
        } else {
            const size_t begin = at;
            at = skip_string(text, len, at);
            const size_t next = skip_blank(text, len, at);
            if (depth == 1 && next < len && text[next] == ':' && at - begin == key_len + 2 &&
                memcmp(text + begin + 1, key, key_len) == 0)
                found = skip_blank(text, len, next + 1);
        }
    }
    return found;
}

/* Find the object at `key` of the outermost object. Return a pointer to its start, and set *len to the length of the
   text that remains from there. *len becomes 0 if there is no such object. */
const uint8_t *find_object(const uint8_t *text, size_t *len, const char *key)
{
    const size_t at = find_member(text, *len, key);
    *len = at < *len && text[at] == '{' ? *len - at : 0;
    return text + at;
}

/*
 * Copy the string or number at `key` of the outermost object to `out`, as it is written there.
 * Return false if it is absent. A string with an escape, or one that does not fit, counts as
 * absent. This never reads beyond len. Text that is not JSON may give any value or none; control
 * refuses such a configuration.
 */
int find_value(const uint8_t *text, size_t len, const char *key, char *out, size_t out_len)
{
    size_t from = find_member(text, len, key), end = from;
    if (from < len && text[from] == '"') {
        end = skip_string(text, len, from++) - 1;
        if (end < from || text[end] != '"')
            return 0;
    } else {
        while (end < len && strchr("+-.0123456789eE", text[end]) && text[end] != 0)
            end++;
    }
    const size_t size = end - from;
    if (size == 0 || size >= out_len || memchr(text + from, '\\', size) || memchr(text + from, 0, size))
        return 0;
    memcpy(out, text + from, size);
    out[size] = 0;
    return 1;
}

/* Append text as a JSON string, whatever bytes it has. Return the new length, at most out_len. */
size_t append_string(char *out, size_t out_len, size_t at, const char *text)
{
    if (at < out_len)
        out[at++] = '"';
    for (const char *p = text; *p && at + 8 < out_len; p++) {
        const unsigned byte = (unsigned char)*p;
        if (byte < 0x20 || byte >= 0x7f || byte == '"' || byte == '\\')
            at += (size_t)snprintf(out + at, out_len - at, "\\u%04x", byte);
        else
            out[at++] = (char)byte;
    }
    if (at < out_len)
        out[at++] = '"';
    return at;
}
