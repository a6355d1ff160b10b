package main

import (
	"bytes"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"rig"
)

const (
	bucketName = "history"
	bucketURL  = "s3://" + bucketName + "/servers"
	region     = "us-east-1"
)

// bucket is a real S3 server, which tests/s3/services.py runs until its standard input is closed.
type bucket struct {
	Address string `json:"address"`
	KeyID   string `json:"key_id"`
	Secret  string `json:"secret"`

	process *exec.Cmd
	input   io.Closer
}

func startBucket(o *options) (*bucket, error) {
	directory := filepath.Join(o.directory, "s3")
	b := &bucket{process: exec.Command(o.services, o.s3, directory, bucketName)}
	b.process.Stderr = os.Stderr
	input, inputError := b.process.StdinPipe()
	output, outputError := b.process.StdoutPipe()
	if err := errors.Join(inputError, outputError, os.Mkdir(directory, 0o755)); err != nil {
		return nil, err
	}
	b.input = input

	if err := b.process.Start(); err != nil {
		return nil, err
	}
	if err := json.NewDecoder(output).Decode(b); err != nil {
		return nil, fmt.Errorf("%s has not started: %w", o.s3, errors.Join(err, b.stop()))
	}
	return b, nil
}

func (b *bucket) stop() error {
	return errors.Join(b.input.Close(), b.process.Wait())
}

// environment returns a server's variables. It leaves out the user's own AWS settings, so that a test never reaches AWS.
func (b *bucket) environment(endpoint string) []string {
	var variables []string
	for _, variable := range os.Environ() {
		if !strings.HasPrefix(variable, "AWS_") {
			variables = append(variables, variable)
		}
	}
	return append(variables, "AWS_EC2_METADATA_DISABLED=true",
		"AWS_ENDPOINT_URL=http://"+endpoint, "AWS_REGION="+region, "AWS_ACCESS_KEY_ID="+b.KeyID, "AWS_SECRET_ACCESS_KEY="+b.Secret)
}

// remove deletes an object, which must exist. The path is escaped, and begins with the bucket's name.
func (b *bucket) remove(path string) error {
	if _, err := b.send(http.MethodHead, path, nil); err != nil {
		return err
	}
	_, err := b.send(http.MethodDelete, path, nil)
	return err
}

// alter inverts one bit in the middle of an object.
func (b *bucket) alter(path string) error {
	content, err := b.send(http.MethodGet, path, nil)
	if err != nil {
		return err
	}
	_, err = b.send(http.MethodPut, path, garbled(content))
	return err
}

// send bypasses the proxies, and returns the body of a successful reply.
func (b *bucket) send(method, path string, body []byte) ([]byte, error) {
	request, err := http.NewRequest(method, "http://"+b.Address+path, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	b.sign(request, body)
	client := http.Client{Timeout: rig.StepTime}
	response, err := client.Do(request)
	if err != nil {
		return nil, err
	}
	defer response.Body.Close()
	reply, err := io.ReadAll(response.Body)
	if response.StatusCode >= 300 {
		return nil, fmt.Errorf("%s %s: %s: %s", method, path, response.Status, reply)
	}
	return reply, err
}

// sign adds Signature Version 4 to a request that has no query.
func (b *bucket) sign(request *http.Request, body []byte) {
	const names = "host;x-amz-content-sha256;x-amz-date"
	now := time.Now().UTC().Format("20060102T150405Z")
	digest := fmt.Sprintf("%x", sha256.Sum256(body))
	headers := fmt.Sprintf("host:%s\nx-amz-content-sha256:%s\nx-amz-date:%s\n", request.Host, digest, now)
	canonical := strings.Join([]string{request.Method, request.URL.EscapedPath(), "", headers, names, digest}, "\n")
	scope := now[:8] + "/" + region + "/s3/aws4_request"
	signed := fmt.Sprintf("AWS4-HMAC-SHA256\n%s\n%s\n%x", now, scope, sha256.Sum256([]byte(canonical)))

	key := []byte("AWS4" + b.Secret)
	for _, text := range append(strings.Split(scope, "/"), signed) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(text))
		key = mac.Sum(nil)
	}
	request.Header.Set("X-Amz-Content-Sha256", digest)
	request.Header.Set("X-Amz-Date", now)
	request.Header.Set("Authorization",
		fmt.Sprintf("AWS4-HMAC-SHA256 Credential=%s/%s, SignedHeaders=%s, Signature=%x", b.KeyID, scope, names, key))
}
